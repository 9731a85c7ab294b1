"""`make bench NAME=size`: measures what each operation costs a node as its data grows.

One real node is filled to each size in turn. Give a list for the dimensions that should grow, such
as `--waiting 1000,1000000`, and one number for those that should not. Without any list, all
dimensions that are not given grow tenfold, except the failures.

At each size, the benchmark runs the common Celery calls and commands, and every read route in the
OpenAPI document. It reports the node's median CPU time for each, its ratio to the first size, and
the longest loop iteration in CPU time, which includes HTTP handlers and is overstated by at most
4 ms. --dashboards replays the requests of five pages at their real intervals, and compares an
application's latency without and with them.

For the memory per waiting task, use `--only none` and two large sizes, because the node's caches
fill up first.

The exit code is 1 if an operation failed.
"""

import argparse
import re
import tempfile
from dataclasses import asdict
from pathlib import Path

from benchmarks.optimized_python import describe_python, run_optimized
from benchmarks.size import dashboards
from benchmarks.size.contents import Size
from benchmarks.size.measurement import Cost, grow, measure, restart, warm_up
from benchmarks.size.operations import Operation, all_operations, create_samples
from benchmarks.size.system import System, running_system
from benchmarks.size.watched_node import NOTED_MS
from tests.support.cluster import ROOT

DEFAULTS = asdict(Size())


def _amounts(text: str) -> list[int]:
    amounts = [int(word) for word in text.split(",")]
    if amounts != sorted(amounts) or amounts[0] < 1:
        raise argparse.ArgumentTypeError("the amounts must be positive and ascending")
    return amounts


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.size", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    add = parser.add_argument
    for name, default in DEFAULTS.items():
        add(f"--{name}", type=_amounts, metavar="N[,N...]", help=f"default: {default:,}")
    add("--only", default="", metavar="REGEX", help="operations to run: calls, none, or a pattern")
    add(
        "--dashboards", type=float, metavar="SECONDS", help="at the last size, open five dashboards"
    )
    add("--history-mib", type=int, metavar="N", help="limit the history, so that it fills sooner")
    add("--restart", action="store_true", help="kill and restart the node at each size")
    add("--source", type=Path, default=ROOT, help="source tree of the node and the commands")
    add("--shards", type=int, default=8)
    return parser


def _sizes(given: argparse.Namespace) -> list[Size]:
    chosen = {name: getattr(given, name) for name in DEFAULTS if getattr(given, name)}
    if len(chosen) < len(DEFAULTS) and all(len(amounts) == 1 for amounts in chosen.values()):
        chosen = {name: [n, 10 * n] for name, n in DEFAULTS.items() if name != "failures"} | chosen
    return [
        Size(**{name: amounts[min(step, len(amounts) - 1)] for name, amounts in chosen.items()})
        for step in range(max(map(len, chosen.values())))
    ]


def _select(system: System, only: str) -> list[Operation]:
    pattern = {"calls": "^(?!GET)", "none": "(?!)"}.get(only, only)
    selected = [each for each in all_operations(system) if re.search(pattern, each.name)]
    if not selected and only != "none":
        raise SystemExit(f"no operation matches {only!r}")
    return selected


def _print_costs(costs: dict[str, list[Cost]]) -> None:
    width = max(map(len, costs))
    print(
        "\nNode CPU in ms at each size, and the ratio of each size to the first. Then the longest "
        f"loop iteration\nin ms, without and with other threads; 0 means less than {NOTED_MS:g}.\n"
    )
    for name, (first, *later) in costs.items():
        row = [first, *later]
        cells = [f"{'failed':>10}" if cost.error else f"{cost.cpu_ms:10.2f}" for cost in row]
        cells += [
            f"{'':8}" if first.error or cost.error else f"{cost.cpu_ms / first.cpu_ms:7.1f}x"
            for cost in later
        ]
        cells += [f"{max(c.loop_ms for c in row):7.0f}", f"{max(c.stall_ms for c in row):6.0f}"]
        print(f"{name:<{width}}{''.join(cells)}")


def _print_memory(when: str, sizes: list[Size], used_mb: list[float]) -> None:
    for step in range(1, len(used_mb)):
        if added := sizes[step].waiting - sizes[step - 1].waiting:
            each = (used_mb[step] - used_mb[step - 1]) * (1 << 20) / added
            print(
                f"memory {when}, up to {sizes[step].waiting:,} waiting: {each:.0f} bytes per task"
            )


def _run(system: System, given: argparse.Namespace) -> bool:
    create_samples(system)
    if given.history_mib:
        system.client.tasks.keep(bytes_max=given.history_mib << 20)
    sizes, operations = _sizes(given), _select(system, given.only)
    costs: dict[str, list[Cost]] = {each.name: [] for each in operations}
    filled_mb, restarted_mb, has_passed = [], [], True
    for size in sizes:
        print("\n" + ", ".join(f"{name} {n:,}" for name, n in asdict(size).items()), flush=True)
        filled_mb.append(grow(system, size))
        if size is sizes[0]:
            warm_up(system, operations)
        for operation in operations:
            costs[operation.name].append(cost := measure(system, operation))
            if cost.error:
                has_passed = False
                print(f"{operation.name} failed: {cost.error}", flush=True)
        if given.dashboards and size is sizes[-1]:
            has_passed &= dashboards.compare(system, given.dashboards)
        if given.restart:
            restarted_mb.append(restart(system))
    print()
    _print_memory("after the fill", sizes, filled_mb)
    _print_memory("after a restart", sizes, restarted_mb)
    if costs:
        _print_costs(costs)
    return has_passed


def main() -> None:
    """Run the benchmark and print the results."""
    given = _parser().parse_args()
    if not (given.source / "broker").is_dir():
        raise SystemExit(f"{given.source} is not a source tree of RaftMQ")
    run_optimized()
    print(f"{describe_python()}, node from {given.source}")
    with (
        tempfile.TemporaryDirectory(prefix="raftmq-size-") as folder,
        running_system(Path(folder), given.source.resolve(), given.shards) as system,
    ):
        has_passed = _run(system, given)
    raise SystemExit(not has_passed)


if __name__ == "__main__":
    main()
