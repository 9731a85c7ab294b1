"""`make bench NAME=starts`: measures how long a task takes to start in an idle worker.

Tasks with early and late acknowledgement alternate at 20 per second in one prefork worker, so the
difference between them is the wait for the start mark. The time counts from the call of `delay()`.
The cloud disk adds 2 ms to every fsync, which needs a C compiler.
"""

import argparse
import os
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, nullcontext
from pathlib import Path
from statistics import median
from unittest.mock import patch

from benchmarks import blocks, peers
from benchmarks.busy_worker import cloud_disks, started
from benchmarks.optimized_python import run_optimized
from benchmarks.production_load import count, parse_with_brokers
from tests.end_to_end.storage.stalls import build_library

MODES = ("early", "late")
PAUSE_S = 0.05


def measure(given: argparse.Namespace, folder: Path) -> list[list[str]]:
    """Return a row of medians for each disk and broker."""
    rows = []
    checkouts = {"": given.here} | ({" (other)": given.other} if given.other else {})
    with ExitStack() as stack:
        with patch.dict(os.environ, LD_PRELOAD=str(build_library(folder))):
            brokers = stack.enter_context(peers.running(folder, {}, 0, 0, given.brokers, checkouts))
        application = Path(__file__).with_name("starts_app.py")
        contestants = stack.enter_context(started(brokers, folder, "starts", application))
        for disk in ("local", "cloud"):
            times: dict[tuple[str, str], list[float]] = defaultdict(list)
            with cloud_disks(brokers, folder) if disk == "cloud" else nullcontext():
                for _ in range(given.tasks):
                    for each in contestants:
                        for mode in MODES:
                            time.sleep(PAUSE_S)
                            times[each.name, mode].append(1000 * each.request(mode))
            for each in contestants:
                medians = (f"{median(times[each.name, mode]):.1f}" for mode in MODES)
                rows.append([disk, each.name, *medians])
    return rows


def main() -> None:
    """Run the benchmark and print the medians."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.starts", description=__doc__)
    parser.add_argument("--tasks", type=count, default=200, help="per mode; default: %(default)s")
    given = parse_with_brokers(parser, sys.argv[1:], ("raftmq-3",))
    run_optimized()
    peers.clean_up_on_sigterm()
    with tempfile.TemporaryDirectory(prefix="raftmq-starts-") as name:
        rows = measure(given, Path(name))
    table = blocks.markdown([["Disk", "Broker", "Early, ms", "Late, ms"], *rows])
    print(f"\nOn {blocks.machine()}:\n\n{table}")


if __name__ == "__main__":
    main()
