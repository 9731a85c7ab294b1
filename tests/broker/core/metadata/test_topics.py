import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.core.metadata.topics import matches, words_of
from tests.broker.core.metadata.support import by_definition
from tests.support.traced import events_of


@given(
    st.lists(st.sampled_from(["a", "b", "", "*", "#"]), max_size=6),
    st.lists(st.sampled_from(["a", "b", "", "*"]), max_size=7),
)
def test_topic_matching_agrees_with_reference_implementation(
    pattern: list[str], key: list[str]
) -> None:
    assert matches(tuple(pattern), tuple(key)) == by_definition(tuple(pattern), tuple(key))


@pytest.mark.parametrize(
    ("pattern", "key", "expected"),
    [
        ("#", "", True),
        ("#", "a.b", True),
        ("*", "", False),
        ("*", "a", True),
        ("", "", True),
        ("", "a", False),
        ("worker.#", "worker", True),
        ("worker.*", "worker.heartbeat", True),
        ("worker.*", "worker.heartbeat.x", False),
        ("*.b.#.c", "a.b.c", True),
        ("a.#.b.*", "a.b.b.c", True),
        ("a.b", "a..b", False),
        ("a.*.b", "a..b", True),
    ],
)
def test_topic_patterns_match_expected_keys(pattern: str, key: str, expected: bool) -> None:
    assert matches(words_of(pattern), words_of(key)) is expected


def test_matching_cost_is_bounded_with_many_wildcards() -> None:
    pattern, key = words_of("#.a." * 60 + "#.z"), words_of(".".join("a" * 120))
    assert not matches(pattern, key)
    assert events_of(lambda: matches(pattern, key))["line"] < 10 * len(pattern) * len(key)
