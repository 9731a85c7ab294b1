import os
from pathlib import Path

import pytest

from tests.broker.core.shard.script import run

SCRIPTS = sorted((Path(__file__).parent / "testdata").glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_golden_script_matches_output(path: Path) -> None:
    stands, should = run(path, rewrite=bool(os.environ.get("REWRITE")))
    assert stands == should


def test_golden_scripts_are_found() -> None:
    assert len(SCRIPTS) >= 26
