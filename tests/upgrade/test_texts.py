"""The texts of refusals that `apply` decides are those of the released versions.

They are part of a shard's state. Replicas of two versions that word one differently would have
different states during an upgrade, and the audit would stop a node.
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
def test_replicas_of_both_versions_refuse_with_the_same_texts(
    today: set[str], released: Path
) -> None:
    known = released.read_text().splitlines()
    assert len(known) > 100
    assert [text for text in known if text not in today] == []
