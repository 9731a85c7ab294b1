"""The client rewords rejections whose stored text cannot change."""

from __future__ import annotations

import re

import pytest

from broker.client.session.rejections import WORDING, reword
from broker.metadata.pattern import GROUPS_MAX, Pattern, PatternFault
from tests.support.cluster import ROOT
from tests.upgrade.texts import texts

INVALID_PATTERNS = [
    *("(", "[a", "\\", "(?", "[b-a", "[\\D"),  # the error is at the end
    *("*", "(?=a)", "\\q", "(a$b)", "[b-a]", "[\\D]", "(" * (GROUPS_MAX + 1)),
]


def pattern_error(pattern: str) -> str:
    with pytest.raises(PatternFault) as caught:
        Pattern(pattern)
    return f"pattern {caught.value}"


def golden_rejections() -> list[str]:
    """Return the rejection texts that the golden scripts expect from the state machines."""
    scripts = (ROOT / "tests/broker/shard/testdata").glob("*.txt")
    rejection = re.compile(r"^refuse \S+ \d+ (.+)$", re.MULTILINE)
    return [text for script in scripts for text in rejection.findall(script.read_text())]


@pytest.mark.slow
def test_every_reworded_text_is_sent_by_broker() -> None:
    """Each key is a literal in the source, or ends a text that the broker composes from several."""
    sources = [path for path in (ROOT / "broker").rglob("*.py") if "client" not in path.parts]
    literals = {text for path in sources for text in texts(path.read_text())}
    composed = "\n".join([*golden_rejections(), *map(pattern_error, INVALID_PATTERNS)])
    unsent = [
        stored
        for stored in WORDING.keys() - literals
        if not re.search(
            ".+".join(map(re.escape, stored.split("{}"))) + "$", composed, re.MULTILINE
        )
    ]
    assert unsent == []


@pytest.mark.parametrize("stored", WORDING)
def test_reworded_rejection_keeps_interpolated_values(stored: str) -> None:
    values = ["{first}", "\\1", "third", "fourth", "fifth"][: stored.count("{}")]
    assert WORDING[stored].count("{}") == len(values)
    assert reword(stored.format(*values)) == WORDING[stored].format(*values)


def test_reworded_rejection_keeps_its_prefix() -> None:
    assert reword(f"policy 'p': {pattern_error('[b-a]')}") == (
        "policy 'p': pattern is invalid: bad character range before ']' at position 5"
    )


def test_phrase_inside_name_is_not_reworded() -> None:
    text = "there is no queue 'the session is over' in virtual host '/'"
    assert reword(text) == text
