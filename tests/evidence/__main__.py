"""Inject faults, check what clients observed, and write docs/internals/fault-injection.md.

The exit code is 1 if there was a violation. The logs of such a run are kept.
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
from tests.evidence.page import DEFAULT_PATH, duration, write

MINUTES = 8.0
RUN_S_MAX = 120.0
"""Maximum duration of one workload per round. Longer histories take much longer to check."""


def main() -> int:
    """Cycle through the workloads until time runs out, writing the page after each round."""
    parser = argparse.ArgumentParser(prog="python -m tests.evidence", description=__doc__)
    parser.add_argument("--hours", type=float, default=0.0, help="total duration in hours")
    parser.add_argument(
        "--minutes", type=float, default=0.0, help=f"duration (default: {MINUTES:g})"
    )
    parser.add_argument("--seed", type=int, default=1, help="seed of the first round")
    parser.add_argument("--page", type=Path, default=DEFAULT_PATH)
    parser.add_argument("--histories", type=Path, help="directory for the histories of all keys")
    given = parser.parse_args()
    total_s = 60 * (60 * given.hours + given.minutes or MINUTES)
    run_s = min(RUN_S_MAX, total_s / len(KINDS))
    found = {name: Found() for name in KINDS}
    seed, end_s = given.seed, time.monotonic() + total_s
    with contextlib.suppress(KeyboardInterrupt):  # the page already has the completed rounds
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
    """Run one workload, and keep its logs if it finds a violation."""
    folder = Path(tempfile.mkdtemp(prefix="raftmq-evidence-"))
    with (folder / "output").open("w") as output, contextlib.redirect_stdout(output):
        found = KINDS[name](folder / "run", seconds, seed)
    print(f"{name}, seed {seed}: {duration(found.seconds)}, {found.judged:,} checked", flush=True)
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
