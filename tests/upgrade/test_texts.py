"""Tests that the rejection messages produced by `apply` match those of released versions.

These messages are part of a shard's state. If two versions worded one differently, their replicas
would diverge during an upgrade and the consistency audit would stop a node.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cluster import ROOT
from tests.upgrade.texts import texts

RELEASED = sorted(Path(__file__).parent.glob("texts-*.txt"))


@pytest.fixture(scope="module")
def today() -> set[str]:
    return {text for path in (ROOT / "broker").rglob("*.py") for text in texts(path.read_text())}


@pytest.mark.parametrize("released", RELEASED, ids=lambda file: file.stem)
def test_replicated_rejection_messages_are_unchanged(today: set[str], released: Path) -> None:
    known = released.read_text().splitlines()
    assert len(known) > 100
    assert [text for text in known if text not in today] == []
