"""Tests for policy patterns, compared with `re` where the syntax has the same meaning."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.core.metadata.pattern import PATTERN_BYTES_MAX, Pattern, PatternFault
from tests.support.traced import events_of


@pytest.mark.parametrize(
    ("text", "matching", "others"),
    [
        ("", ["", "x"], []),
        ("^$", [""], ["x"]),
        ("a", ["a", "bab"], ["", "b"]),
        ("^a", ["a", "ab"], ["ba"]),
        ("a$", ["a", "ba"], ["ab"]),
        ("^a$|^b", ["a", "b", "bc"], ["ab", "cb"]),
        ("^(celery|high)$", ["celery", "high"], ["celery2", "higher"]),
        ("^celery\\.", ["celery.", "celery.pidbox"], ["celeryx"]),
        ("^a.c$", ["abc", "a\nc", "aüc"], ["ac", "abbc"]),
        ("^[a-c_-]+$", ["abc", "a-_"], ["d", ""]),
        ("^[^0-9]*$", ["", "abc"], ["a1"]),
        ("^[]x]$", ["]", "x"], ["a"]),
        ("^\\d+\\s\\w$", ["12 x", "1\t_"], ["x y", "1 ü", "٣ x"]),
        ("^\\D\\W\\S$", ["a-b"], ["1-b", "aab"]),
        ("^(?:ab)+?c??$", ["ab", "abab", "ababc"], ["", "abcc", "aba"]),
        ("^((a|b)*c)+$", ["c", "abc", "abcbc"], ["", "ab"]),
        ("^\\^\\$\\*$", ["^$*"], ["^$"]),
        ("^ü+$", ["üü"], ["u"]),
        ("a|", ["", "b"], []),
        ("^ab*", ["a", "abb", "ac"], ["", "ba"]),
        ("^ab?c", ["ac", "abc"], ["ab", "adc"]),
        ("^(ab)+c$", ["abc", "ababc"], ["ab", "abac", "ac"]),
        ("^aa[bc]$", ["aab", "aac"], ["aa", "aad", "ab"]),
        ("^ab|^cd", ["abx", "cd"], ["xab", "c"]),
    ],
)
def test_pattern_matches_expected_names(text: str, matching: list[str], others: list[str]) -> None:
    pattern = Pattern(text)
    assert [name for name in matching if not pattern.matches(name)] == []
    assert [name for name in others if pattern.matches(name)] == []


@pytest.mark.parametrize(
    ("text", "because"),
    [
        ("(", "missing ')'"),
        (")", "unexpected ')' at position 1"),
        ("a)", "unexpected ')' at position 2"),
        ("*", "unexpected '*' at position 1"),
        ("a**", "unexpected '*' at position 3"),
        ("a++", "unexpected '+' at position 3"),
        ("a{2}", "'{' at position 2"),
        ("[a", "missing ']'"),
        ("[]", "missing ']'"),
        ("[z-a]", "bad character range before ']'"),
        ("[a-\\d]", "bad character range before ']'"),
        ("[\\d-a]", "bad character range before ']'"),
        ("[\\w-z]", "bad character range before ']'"),
        ("[\\D]", "negated class"),
        ("a^", "unexpected '^' at position 2"),
        ("(^a)", "unexpected '^' at position 2"),
        ("$a", "unexpected 'a' at position 2"),
        ("(a$)", "expected ')' but found '$' at position 3"),
        ("\\", "it ends with a lone '\\'"),
        ("\\b", "unsupported escape character 'b' at position 2"),
        ("(?", "it ends with an incomplete '(?'"),
        ("[b-a", "it ends with an invalid range"),
        ("[\\D", "negated classes are not supported"),
        ("(?=a)", "only '(?:'"),
        ("(" * 21, "the limit of 20 nested groups"),
        ("x" * (PATTERN_BYTES_MAX + 1), "is 256 bytes long, but only 255 bytes are allowed"),
        ("ü" * 128, "is 256 bytes long"),
    ],
)
def test_invalid_pattern_is_rejected_with_reason(text: str, because: str) -> None:
    with pytest.raises(PatternFault) as raised:
        Pattern(text)
    assert because in str(raised.value)


@pytest.mark.parametrize(
    "text", ["^" + ".*" * 126 + "$", "^" + "(a*)*" * 50 + "$", "^" + "(a|a?)+" * 36 + "$"]
)
def test_pathological_patterns_match_in_bounded_time(text: str) -> None:
    """Some of these patterns cause catastrophic backtracking in `re`."""
    pattern = Pattern(text)
    assert pattern.matches("a" * 254 + "b") == text.startswith("^.")
    lines = events_of(lambda: Pattern(text).matches("a" * 254 + "b"))["line"]
    assert lines < 200_000


def pieces() -> st.SearchStrategy[str]:
    atoms = st.sampled_from(["a", "b", "c", ".", "[ab]", "[^a]", "[a-c]", "\\.", "\\w"])
    return st.recursive(
        atoms,
        lambda inner: st.one_of(
            st.tuples(inner, inner).map("".join),
            st.tuples(inner, inner).map(lambda both: f"({both[0]}|{both[1]})"),
            st.tuples(inner, st.sampled_from(["*", "+", "?", "*?"])).map(
                lambda both: f"(?:{both[0]}){both[1]}"
            ),
            inner.map(lambda one: f"(|{one})"),
        ),
        max_leaves=8,
    )


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.booleans(), pieces(), st.booleans()), min_size=1, max_size=3),
    st.lists(st.text("abc.d", max_size=8), min_size=1, max_size=8),
)
def test_patterns_agree_with_python_re(
    alternatives: list[tuple[bool, str, bool]], names: list[str]
) -> None:
    text = "|".join(f"{'^' * start}{piece}{'$' * end}" for start, piece, end in alternatives)
    if len(text) > PATTERN_BYTES_MAX:
        return
    pattern, theirs = Pattern(text), re.compile(text, re.ASCII | re.DOTALL)
    for name in names:
        assert pattern.matches(name) == bool(theirs.search(name)), (text, name)
