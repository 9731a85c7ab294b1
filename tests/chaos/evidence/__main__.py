"""Inject faults, check what clients observed, and write docs/internals/fault-injection.md.

The exit code is 1 if there was a violation. The logs of such a run are kept.
"""

import argparse
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.chaos.evidence.page import DEFAULT_PATH, write
from tests.chaos.evidence.runner import run_in_process
from tests.chaos.evidence.workloads import WORKLOADS, Results, plan_rounds
from tests.support.host import use_fixed_readings

MINUTES = 16.0


def main() -> int:
    """Run one round of workloads per seed, and write the page after each round."""
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.evidence", description=__doc__)
    parser.add_argument("--hours", type=float, default=0.0, help="total duration of real faults")
    parser.add_argument(
        "--minutes", type=float, default=0.0, help=f"the same in minutes (default: {MINUTES:g})"
    )
    parser.add_argument("--seed", type=int, default=1, help="seed of the first round")
    parser.add_argument("--jobs", type=int, default=1, help="number of parallel workloads")
    parser.add_argument("--page", type=Path, default=DEFAULT_PATH)
    parser.add_argument("--histories", type=Path, help="directory for the histories of all keys")
    given = parser.parse_args()
    use_fixed_readings()
    total_s = 60 * (60 * given.hours + given.minutes or MINUTES)
    totals = {name: Results() for name in WORKLOADS}
    jobs = ThreadPoolExecutor(given.jobs)
    rounds = {
        seed: {name: jobs.submit(run_in_process, name, run_s, seed) for name, run_s in runs.items()}
        for seed, runs in enumerate(plan_rounds(total_s), given.seed)
    }
    try:
        for seed, runs in rounds.items():
            for name, run in runs.items():
                totals[name].add(run.result())
            write(given.page, totals)
            if given.histories and "cache" in runs:
                _keep(given.histories, runs["cache"].result(), seed)
    except KeyboardInterrupt:
        pass  # the page already has the completed rounds
    finally:
        jobs.shutdown(cancel_futures=True)
    return 1 if any(each.violations for each in totals.values()) else 0


def _keep(folder: Path, cache: Results, seed: int) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for key, history in cache.histories.items():
        (folder / f"cache-{key}-{seed}.edn").write_text(history)


if __name__ == "__main__":
    sys.exit(main())
