"""Tests of glob patterns. The expected values are those of Redis's `KEYS`."""

import pytest

from broker.errors import InvalidArgument
from kombu_transport.django_support.key_pattern import PATTERN_LENGTH_MAX, KeyPattern

KEYS = ["a", "a!", "a*", "a.b", "aa", "ab", "aba", "ac", "ba"]


@pytest.mark.parametrize(
    ("text", "prefix", "matched"),
    [
        ("a", "a", "a"),
        ("a.*", "a.", "a.b"),
        ("a*a", "a", "aa aba"),
        ("*b*", "", "a.b ab aba ba"),
        ("?a", "", "aa ba"),
        (r"a\*", "a*", "a*"),
        ("a[c-b]", "a", "ab ac"),
        ("a[^a-c]", "a", "a! a*"),
        ("a[!b]", "a", "a! ab"),
        ("a[b", "a", "ab"),
        ("a[]", "a", ""),
    ],
)
def test_pattern_matches_like_redis(text, prefix, matched):
    pattern = KeyPattern(text)
    assert (pattern.prefix, list(filter(pattern.matches, KEYS))) == (prefix, matched.split())


def test_pattern_work_is_bounded():
    longest = "*a" * (PATTERN_LENGTH_MAX // 2)
    assert not KeyPattern(longest).matches("a" * 600 + "b")
    with pytest.raises(InvalidArgument, match="limit is 1024"):
        KeyPattern(longest + "*")
