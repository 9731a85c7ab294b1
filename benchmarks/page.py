"""Renders the broker comparison for the benchmarks page."""

import statistics
from pathlib import Path

from benchmarks import blocks, plots, production_report
from benchmarks.curves import DEPTH, LATENCY, SPREAD
from benchmarks.figures import (
    Comparison,
    Rounds,
    less_is_better,
    times_as_good,
)

STEADY_BLOCK = "steady"
BLOCK = "comparison"
CURVES_BLOCK = "curves"
BUSY = " (busy machine)"


def table(comparison: Comparison, *, ratios: bool) -> str:
    """Format the medians, or with `ratios` each broker's speed relative to the first."""
    brokers = comparison.brokers
    lines = [["Workload", *brokers]]
    for row, seen in comparison.rows.items():
        cells = [row]
        for broker in brokers:
            theirs = seen.get(broker)
            if theirs is None:
                cells.append("")
            elif ratios and ", %" not in row:  # a percentage is already a ratio, and may be 0
                cells.append(f"{plots.number(_times_as_good(row, theirs, seen[brokers[0]]))}x")
            else:
                cells.append(plots.number(statistics.median(theirs)))
        lines.append(cells)
    return blocks.markdown(lines)


def _times_as_good(row: str, theirs: Rounds, ours: Rounds) -> float:
    return statistics.median(times_as_good(row, theirs, ours))


def write(comparison: Comparison, page: Path) -> None:
    """Write the comparison block and its chart."""
    first = comparison.brokers[0]
    method = f"{_measured_with(comparison)} Each figure is the median of {_rounds(comparison)}."
    if comparison.busy:
        method += f" **The machine was busy**, so these are ratios: 2x is twice as fast as {first}."
    else:
        method += " Rows without a unit are operations per second."
    parts = [method, table(comparison, ratios=comparison.busy)]
    picture = _saved(page, "throughput", "Throughput", _throughput(comparison))
    blocks.write(page, BLOCK, "\n\n".join([*parts, picture]))


def write_curves(comparison: Comparison, page: Path) -> None:
    """Write the block of scaling charts."""
    pictures = [_saved(page, name, *made) for name, made in _curves(comparison).items()]
    method = f"{_measured_with(comparison)} Each point is a single measurement."
    blocks.write(page, CURVES_BLOCK, "\n\n".join([method, *pictures]))


def _measured_with(comparison: Comparison) -> str:
    return blocks.measured_with(comparison.command, comparison.machine)


def _saved(page: Path, name: str, caption: str, picture: str) -> str:
    """Save a chart and return its Markdown. The charts of a custom page are saved next to it."""
    link = f"{blocks.CHART_PREFIX if page == blocks.PAGE else page.stem}-{name}.svg"
    (page.parent / link).write_text(picture)
    return f"![{caption}]({link})"


def write_steady(comparison: Comparison, page: Path) -> None:
    """Write the steady-load block."""
    text = production_report.block(comparison.steady, comparison.command, comparison.machine)
    blocks.write(page, STEADY_BLOCK, text)


def _rounds(comparison: Comparison) -> str:
    count = len(comparison.others)
    return f"{count} alternating rounds" if count > 1 else "one round"


def _throughput(comparison: Comparison) -> str:
    brokers = comparison.brokers
    title, unit = "Operations per second: higher is better", ""
    if comparison.busy:
        title, unit = f"Throughput relative to {brokers[0]}: higher is better{BUSY}", "x"
    rates = {}
    for row, seen in comparison.rows.items():
        if not less_is_better(row) and not row.startswith("declare"):
            rates[row] = {
                broker: _times_as_good(row, theirs, seen[brokers[0]])
                if comparison.busy
                else statistics.median(theirs)
                for broker, theirs in seen.items()
            }
    return plots.bars(title, rates, brokers, unit)


def _curves(comparison: Comparison) -> dict[str, tuple[str, str]]:
    """Return (caption, SVG) for each measured curve, by name."""
    brokers, machine = comparison.brokers, BUSY if comparison.busy else ""
    made = {}
    lines = {
        curve: {
            broker: {size: statistics.median(rounds) for size, rounds in sizes.items()}
            for broker, sizes in seen.items()
        }
        for curve, seen in comparison.curves.items()
    }
    if LATENCY in lines:
        title = f"Confirmed publish latency, ms: lower is better{machine}"
        drawn = plots.lines(title, {LATENCY: lines[LATENCY]}, brokers)
        made["latency"] = "Latency by load", drawn
    if costs := {what: lines[what] for what in (DEPTH, SPREAD) if what in lines}:
        title = f"CPU time of all nodes per delivered message, µs: lower is better{machine}"
        made["cost"] = (
            "CPU cost by queue depth and number of queues",
            plots.lines(title, costs, brokers),
        )
    return made
