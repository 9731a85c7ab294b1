"""Break nodes and clients for some time, judge what they were told, and write docs/evidence.md.

The exit code is 1 if something was lost or wrong. The logs of such a run stay.
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import sys
import tempfile
import time
from pathlib import Path

from tests.evidence.kinds import KINDS, Found
from tests.evidence.page import duration, write
from tests.support.cluster import ROOT

MINUTES = 8.0
RUN_S_MAX = 120.0
"""Of one kind, until the next has its turn: longer histories take much longer to judge."""


def main() -> int:
    """Try all kinds in turn until the time is over; the page is written after each round."""
    parser = argparse.ArgumentParser(prog="python -m tests.evidence", description=__doc__)
    parser.add_argument("--hours", type=float, default=0.0, help="of all kinds together")
    parser.add_argument("--minutes", type=float, default=0.0, help=f"{MINUTES:g} if none are given")
    parser.add_argument("--seed", type=int, default=1, help="of the first round")
    parser.add_argument("--page", type=Path, default=ROOT / "docs" / "evidence.md")
    parser.add_argument("--histories", type=Path, help="a folder for the histories of all keys")
    given = parser.parse_args()
    total_s = 60 * (60 * given.hours + given.minutes or MINUTES)
    run_s = min(RUN_S_MAX, total_s / len(KINDS))
    found = {name: Found() for name in KINDS}
    seed, end_s = given.seed, time.monotonic() + total_s
    with contextlib.suppress(KeyboardInterrupt):  # the rounds before are on the page
        while seed == given.seed or time.monotonic() < end_s:
            this_round = {name: _try(name, run_s, seed) for name in KINDS}
            for name, each in this_round.items():
                found[name].add(each)
            write(given.page, found)
            if given.histories:
                _keep(given.histories, this_round["cache"], seed)
            seed += 1
    return 1 if any(each.violations for each in found.values()) else 0


def _try(name: str, seconds: float, seed: int) -> Found:
    """One kind, with its logs in a folder that stays if something is wrong."""
    folder = Path(tempfile.mkdtemp(prefix="raftmq-evidence-"))
    with (folder / "output").open("w") as output, contextlib.redirect_stdout(output):
        found = KINDS[name](folder / "run", seconds, seed)
    print(f"{name}, seed {seed}: {duration(found.seconds)}, {found.judged:,} judged", flush=True)
    for violation in found.violations:
        print(f"  {violation}", flush=True)
    if found.violations:
        print(f"  logs: {folder}", flush=True)
    else:
        shutil.rmtree(folder)
    return found


def _keep(folder: Path, cache: Found, seed: int) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for key, history in cache.histories.items():
        (folder / f"cache-{key}-{seed}.edn").write_text(history)


if __name__ == "__main__":
    sys.exit(main())
