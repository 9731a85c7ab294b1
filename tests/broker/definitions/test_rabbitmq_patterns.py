"""Tests that RabbitMQ policy patterns match the same names after being rewritten."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.core.metadata.pattern import Pattern
from broker.definitions.rabbitmq_patterns import translate_pattern

NAMES = st.text("amq.x-^]\\", min_size=1, max_size=6)


@pytest.mark.parametrize(
    "pattern",
    [r"^(?!amq\.).*", r"^(?!amq\.)", r"^(?!^amq\..*).*$", "^(?!a).+", r"^(?!m-\^\]\\x).*?$"],
)
@given(name=NAMES)
def test_rewritten_lookahead_matches_same_names(pattern: str, name: str) -> None:
    written = translate_pattern(pattern)
    assert "?!" not in written
    assert Pattern(written).matches(name) == (re.search(pattern, name) is not None)


def test_pcre_anchors_and_posix_classes_are_translated() -> None:
    assert translate_pattern(r"\Aorders\.\z") == r"^orders\.$"
    assert translate_pattern(r"^[[:alnum:]_]+$") == "^[A-Za-z0-9_]+$"
    assert translate_pattern(r"a\\Ab") == r"a\\Ab", "a backslash, and then a letter"


@pytest.mark.parametrize("pattern", ["", "^celery", r"^(?!amq\.)orders", "^(?!a.b).*", r"^(?!\d)"])
def test_other_patterns_are_left_unchanged(pattern: str) -> None:
    assert translate_pattern(pattern) == pattern
