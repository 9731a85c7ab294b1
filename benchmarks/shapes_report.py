"""Formats the figures of `benchmarks.shapes`, and writes them into the documentation."""

from collections.abc import Iterable
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

from benchmarks import blocks, plots
from benchmarks.shapes_app import SHAPES

BLOCK = "shapes"
PAGES = ("docs/reference/benchmarks.md", "docs/operations/capacity.md")
IN_CAPACITY = ("light-load", "round-trip", "group-1000", "large-argument")
"""Shapes whose timed phase covers the whole life of each task."""


class Cost(NamedTuple):
    """The cost per task or call in one round. Only RaftMQ has the counters."""

    seconds: float
    fsyncs: float = 0.0
    writes: float = 0.0
    disk_bytes: float = 0.0
    peer_bytes: float = 0.0


Results = dict[str, dict[str, list[Cost]]]
"""The rounds, by shape and broker. The first broker is RaftMQ."""


def times(results: Results, names: Iterable[str]) -> str:
    """Format the median times, and the median of RaftMQ's ratios within each round."""
    first, *others = next(iter(results.values()))
    lines = [["Time per task or call, ms (RaftMQ's time as a multiple)", first, *others]]
    for name in (name for name in names if not SHAPES[name].is_paced):
        cells = [SHAPES[name].title]
        for broker, rounds in results[name].items():
            if not rounds:
                cells.append("not measured")
                continue
            ms = 1e3 * median(each.seconds for each in rounds)
            cells.append(f"{ms:.1f}" if ms >= 1 else f"{ms:.2f}")
            if broker != first:
                pairs = zip(results[name][first], rounds, strict=True)
                cells[-1] += f" ({median(a.seconds / b.seconds for a, b in pairs):.2f}x)"
        lines.append(cells)
    return blocks.markdown(lines)


def counters(results: Results, names: Iterable[str]) -> str:
    """Format RaftMQ's counters as means, because a median would omit occasional large writes."""
    lines = [["Per task", "Fsyncs", "Disk writes", "Written, kB", "Between nodes, kB"]]
    for name in names:
        mean = Cost(*map(fmean, zip(*next(iter(results[name].values())), strict=True)))
        figures = mean.fsyncs, mean.writes, mean.disk_bytes / 1e3, mean.peer_bytes / 1e3
        lines.append([SHAPES[name].title, *map(plots.number, figures)])
    return blocks.markdown(lines)


def write(results: Results, rounds: int, root: Path) -> None:
    """Replace the block in each of `PAGES`."""
    method = blocks.measured_with(f"make bench-shapes ARGS='--rounds {rounds}'", blocks.machine())
    texts = (
        f"{method} The brokers alternate, and figures are medians.\n\n{times(results, SHAPES)}",
        f"{method} Each fsync takes 2 ms more.\n\n{counters(results, IN_CAPACITY)}",
    )
    for page, text in zip(PAGES, texts, strict=True):
        blocks.write(root / page, BLOCK, f"\n{text}\n")
