"""Runs the golden scripts, which serve as the specification of the Raft core."""

from pathlib import Path

import pytest

from tests.raftlog.script import Script
from tests.support import datadriven

SCRIPTS = sorted((Path(__file__).parent / "testdata").glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_golden_script_output_matches(path: Path) -> None:
    datadriven.run(path, Script())
