"""The comparison as the manual shows it: tables and pictures, and a short table in the README."""

from __future__ import annotations

import statistics
from pathlib import Path

from tests.bench import blocks, goals, plots
from tests.bench.curves import DEPTH, LATENCY, SPREAD
from tests.bench.figures import Comparison, Rounds, less_is_better, times_as_good

BLOCK = "comparison"
CURVES_BLOCK = "curves"
BUSY = " (busy machine)"
README_COLUMNS = {
    goals.OURS: "{}",
    goals.RABBITMQ: "{}, quorum queue",
    goals.SYNCING_REDIS: "{}, 1 node",
    "Redis, no fsync": "{}, 1 node",
}
README_ROWS = {
    "Celery: tasks a second": "drain a queue, with results (tasks/s)",
    "Celery: tasks a second, results ignored": "drain a queue, without results (tasks/s)",
    "publish in batches of 100": "publish in batches of 100 (messages/s)",
    "confirmed publish, 1 thread": "publish one by one (messages/s)",
    "Celery: delay().get(), ms": "`delay().get()` latency (ms, lower is better)",
}


def table(comparison: Comparison, *, ratios: bool) -> str:
    """Medians in Markdown. ratios: how many times as good as the first broker each is."""
    brokers = comparison.brokers
    lines = [["", *brokers]]
    for row, seen in comparison.rows.items():
        cells = [row]
        for broker in brokers:
            theirs = seen.get(broker)
            if theirs is None:
                cells.append("")
            elif ratios and ", %" not in row:  # a share of a core is a ratio, and may be 0
                cells.append(f"{plots.number(_times_as_good(row, theirs, seen[brokers[0]]))}x")
            else:
                cells.append(plots.number(statistics.median(theirs)))
        lines.append(cells)
    return blocks.markdown(lines)


def _times_as_good(row: str, theirs: Rounds, ours: Rounds) -> float:
    return statistics.median(times_as_good(row, theirs, ours))


def write(comparison: Comparison, page: Path) -> None:
    """Put the tables into their block of the page, and the picture into its folder."""
    first = comparison.brokers[0]
    said = f"`{comparison.command}` on {comparison.machine}; medians of {_rounds(comparison)}."
    if comparison.busy:
        said += f" **The machine was busy**, so these are ratios: 2x is twice as good as {first}."
    else:
        said += " Rows without a unit are per second."
    reached = "The goals of three nodes. A ratio is the median of the rounds' ratios.\n\n"
    parts = [said, table(comparison, ratios=comparison.busy), reached + goals.table(comparison)]
    picture = _saved(page, "throughput", "Throughput", _throughput(comparison))
    blocks.write(page, BLOCK, "\n\n".join([*parts, picture]))


def write_curves(comparison: Comparison, page: Path) -> None:
    """The same for the pictures of what happens as something grows."""
    pictures = [_saved(page, name, *made) for name, made in _curves(comparison).items()]
    said = f"`{comparison.command}` on {comparison.machine}; each point is measured once."
    blocks.write(page, CURVES_BLOCK, "\n\n".join([said, *pictures]))


def _saved(page: Path, name: str, says: str, picture: str) -> str:
    """Write a picture beside the page. Return the Markdown that shows it."""
    file = page.with_name(f"{page.stem}-{name}.svg")
    file.write_text(picture)
    return f"![{says}]({file.name})"


def write_readme(comparison: Comparison, readme: Path) -> str:
    """Put the short table into its block. Return why it is left as it is, or ""."""
    if comparison.busy:
        return "the machine was busy"
    lines = [[""], *([said] for said in README_ROWS.values())]
    for kind, head in README_COLUMNS.items():
        broker = goals.named(comparison, kind) or kind
        lines[0].append(head.format(broker))
        for line, row in zip(lines[1:], README_ROWS, strict=True):
            if not (rounds := comparison.rows.get(row, {}).get(broker)):
                return f"{row!r} of {broker} was not measured"
            line.append(plots.number(statistics.median(rounds)))
    blocks.write(readme, BLOCK, blocks.markdown(lines))
    return ""


def _rounds(comparison: Comparison) -> str:
    count = len(comparison.others)
    return f"{count} alternating rounds" if count > 1 else "one round"


def _throughput(comparison: Comparison) -> str:
    brokers = comparison.brokers
    title, unit = "Per second: longer is better", ""
    if comparison.busy:
        title, unit = f"Rates beside {brokers[0]}: longer is better{BUSY}", "x"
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
    """(what it shows, SVG) by name, of all that was measured."""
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
        title = f"Time until a publish is confirmed, ms: lower is better{machine}"
        drawn = plots.lines(title, {LATENCY: lines[LATENCY]}, brokers)
        made["latency"] = "Latency by load", drawn
    if costs := {what: lines[what] for what in (DEPTH, SPREAD) if what in lines}:
        title = f"CPU of all nodes for a message in and out, µs: lower is better{machine}"
        made["cost"] = "Cost by depth and by number of queues", plots.lines(title, costs, brokers)
    return made
