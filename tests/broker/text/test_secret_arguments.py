"""Tests of the masking of secret arguments in Celery's `argsrepr` and `kwargsrepr`."""

import pytest
from celery.utils.saferepr import saferepr
from hypothesis import given
from hypothesis import strategies as st

from broker.tasks.model.headers import build_run_record
from broker.text.secret_arguments import DEFAULT_SECRET_NAMES, is_redacted, mask_positions
from broker.wire.task_ends import EndState


@pytest.mark.parametrize(
    "name", ["reset_token", "apiKey", "APIKey", "X-Api-Key", "Authorization", "password2"]
)
def test_secret_name_matches(name: str) -> None:
    assert DEFAULT_SECRET_NAMES.mask_named(repr({name: 1, "a": 2})) == repr({name: "***", "a": 2})


@pytest.mark.parametrize("name", ["max_tokens", "tokenizer", "secretary", "key", 7])
def test_other_name_does_not_match(name: object) -> None:
    assert not DEFAULT_SECRET_NAMES.matches(name)


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("[{'a': {'token': ['x', {'y': ')'}], 'b': 1}}]", "[{'a': {'token': '***', 'b': 1}}]"),
        ("(User(name='a', password='b'), 1)", "(User(name='a', password='***'), 1)"),
        ("""('{"token": "x", "a": 1}',)""", """('{"token": '***', "a": 1}',)"""),
        ("{'token': 'cut off", "{'token': '***'"),
    ],
)
def test_nested_secret_is_masked(text: str, masked: str) -> None:
    assert DEFAULT_SECRET_NAMES.mask_named(text) == masked


@pytest.mark.parametrize(
    "text",
    [
        "('postgres://app:%s@db/shop', 'ann@example.org')",
        "('ann@example.org', 'https://example.org/reset?token=%s&next=1')",
        "{'link': '/reset?user=7&reset_token=%s', 'a': 1}",
    ],
)
def test_secret_in_url_is_masked(text: str) -> None:
    masked = DEFAULT_SECRET_NAMES.mask_named(text % "f3a9c1")
    assert masked == text % "***" == DEFAULT_SECRET_NAMES.mask_named(masked)
    assert is_redacted(masked)


def test_url_without_secret_is_unchanged() -> None:
    text = "('https://example.org:8443/?page=2', 'ann@example.org')"
    assert DEFAULT_SECRET_NAMES.mask_named(text) == text
    assert not is_redacted(text)


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("('a, b', 'x', [1, 2])", "('a, b', '***', [1, 2])"),
        ("[{'a': (1,)}, 'x']", "[{'a': (1,)}, '***']"),
        ("('a',)", "('a',)"),
        ("()", "()"),
        ("hidden, by the sender", "hidden, by the sender"),
    ],
)
def test_position_is_masked(text: str, masked: str) -> None:
    assert mask_positions(text, (1,)) == masked


AWKWARD = st.text("\\'\",:()[]{} a", max_size=6)


@given(AWKWARD, AWKWARD, AWKWARD, st.integers(5, 80))
def test_secret_is_masked_despite_quotes_and_truncation(
    other: str, start: str, end: str, length: int
) -> None:
    secret = f"{start}Z{end}"
    assert "Z" not in mask_positions(saferepr((other, secret, other), length), (1,))
    named = saferepr({"a": other, "token": secret, "b": other}, 80)
    assert "Z" not in DEFAULT_SECRET_NAMES.mask_named(named)


def test_record_built_by_node_masks_default_names() -> None:
    headers = {"argsrepr": "(1,)", "kwargsrepr": "{'token': 'x'}"}
    assert build_run_record(headers, EndState.REVOKED, 1).arguments == "(1,) {'token': '***'}"


def test_token_in_url_counts_as_redacted() -> None:
    assert is_redacted(DEFAULT_SECRET_NAMES.mask_named("('https://TOKEN@host',)"))
