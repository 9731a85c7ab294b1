"""The client rewords rejections whose stored text cannot change."""

from __future__ import annotations

import pytest

from broker.client.session.rejections import WORDING, reword
from tests.support.cluster import ROOT
from tests.upgrade.texts import texts


def test_every_reworded_text_is_sent_by_broker() -> None:
    sources = [path for path in (ROOT / "broker").rglob("*.py") if "client" not in path.parts]
    sent = {text for path in sources for text in texts(path.read_text())}
    assert WORDING.keys() - sent == set()


@pytest.mark.parametrize("stored", WORDING)
def test_reworded_rejection_keeps_interpolated_values(stored: str) -> None:
    values = ["{first}", "\\1", "third"][: stored.count("{}")]
    assert WORDING[stored].count("{}") == len(values)
    assert reword(stored.format(*values)) == WORDING[stored].format(*values)


def test_reworded_rejection_keeps_its_prefix() -> None:
    stored = "pattern '[b-a]': ']' at position 5 stands after a range that is none"
    assert reword(stored) == "pattern '[b-a]': ']' at position 5 follows an invalid range"


def test_phrase_inside_name_is_not_reworded() -> None:
    text = "there is no queue 'stands after a range that is none' in virtual host '/'"
    assert reword(text) == text
