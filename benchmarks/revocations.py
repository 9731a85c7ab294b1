"""`make bench NAME=revocations`: measures how long revoked tasks delay a new one.

    python -m benchmarks.revocations --only list,chain --tasks 20000
    python -m benchmarks.revocations --other CHECKOUT

The tasks are queued and revoked while both processes of a prefork worker are occupied. The times
start when the processes become free and a new task is sent. A revoked task is final once the
worker has sent its `task_revoked` signal. Three nodes have 2 ms more per fsync, which needs a C
compiler.

Cases:
    list      one `app.control.revoke()` for all tasks, as from `GroupResult.revoke()`
    operator  without a broadcast to the workers, as from `raftmq task revoke`
    chord     likewise, for the parts of a chord
    chain     nothing is revoked, but the first step of a chain fails
"""

import argparse
import os
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from unittest.mock import patch

from benchmarks import blocks, peers, revocations_app
from benchmarks.busy_worker import cloud_disks, rotated, started
from benchmarks.optimized_python import run_optimized
from benchmarks.production_load import count, parse_with_brokers, some_of
from benchmarks.revocations_app import CASES
from tests.end_to_end.storage.stalls import build_library

Times = dict[tuple[str, str], list[tuple[float, float]]]


def measure(given: argparse.Namespace, folder: Path) -> Times:
    """Return each round's two times, by case and broker."""
    times: Times = defaultdict(list)
    checkouts = {"": given.here} | ({" (other)": given.other} if given.other else {})
    with ExitStack() as stack:
        with patch.dict(os.environ, LD_PRELOAD=str(build_library(folder))):
            brokers = stack.enter_context(peers.running(folder, {}, 0, 0, given.brokers, checkouts))
        stack.enter_context(cloud_disks(brokers, folder))
        application = Path(revocations_app.__file__)
        contestants = stack.enter_context(started(brokers, folder, "revocations", application))
        for number in range(given.rounds):
            for case in given.only:
                for each in rotated(contestants, number):
                    pair = each.request(f"{case} {given.tasks}"), each.request("")
                    print(f"{case}, {each.name}: {pair[0]:.2f} s, {pair[1]:.2f} s", flush=True)
                    times[case, each.name].append(pair)
    return times


def main() -> None:
    """Run the benchmark and print the medians."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.revocations", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--only", type=some_of(CASES), default=list(CASES))
    parser.add_argument("--rounds", type=count, default=3, help="default: %(default)s")
    parser.add_argument("--tasks", type=count, default=2000, help="default: %(default)s")
    given = parse_with_brokers(parser, sys.argv[1:], ("raftmq-3",))
    run_optimized()
    peers.clean_up_on_sigterm()
    with tempfile.TemporaryDirectory(prefix="raftmq-revocations-") as name:
        times = measure(given, Path(name))
    lines = [["Case", "Broker", "New task starts, s", "All are final, s"]]
    for names, rounds in times.items():
        lines.append([*names, *(f"{median(each):.2f}" for each in zip(*rounds, strict=True))])
    print(f"\nOn {blocks.machine()}:\n\n{blocks.markdown(lines)}")


if __name__ == "__main__":
    main()
