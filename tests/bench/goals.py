"""Performance goals for a three-node cluster, and their evaluation against a comparison."""

from __future__ import annotations

import re
import statistics
from dataclasses import dataclass

from tests.bench.blocks import markdown
from tests.bench.figures import Comparison, less_is_better, times_as_good

RABBITMQ = "RabbitMQ"
SYNCING_REDIS = "Redis, fsync always"
OURS = "RaftMQ, 3 nodes"


@dataclass(frozen=True, slots=True)
class Goal:
    """Target for one comparison row: a ratio to `peer` if given, or else an absolute value."""

    row: str
    figure: float
    peer: str = ""  #: broker name without the version


GOALS = (
    Goal("confirmed publish, 1 thread", 1.3, RABBITMQ),
    Goal("confirmed publish, 8 threads", 1.6, RABBITMQ),
    Goal("Celery: delay().get(), ms", 1.1, RABBITMQ),
    Goal("acquire and release a lock, ms", 0.7, SYNCING_REDIS),
    Goal("declare queue, exchange, binding", 300),
    Goal("idle CPU, % of a core", 2),
)


def named(comparison: Comparison, kind: str) -> str | None:
    """Return the first broker whose name starts with `kind`, ignoring its version."""
    plain = {name: re.sub(r" \d+\.[\d.]+", "", name) for name in comparison.brokers}
    return next((name for name in plain if plain[name].startswith(kind)), None)


def table(comparison: Comparison) -> str:
    """Return a Markdown table with one row per goal."""
    lines = [["", "goal", "this run", "worst and best round", "reached"]]
    return markdown([*lines, *(_line(comparison, goal) for goal in GOALS)])


def _line(comparison: Comparison, goal: Goal) -> list[str]:
    seen = comparison.rows.get(goal.row, {})
    rounds, below = seen.get(OURS, []), less_is_better(goal.row) and not goal.peer
    if goal.peer:
        theirs = seen.get(named(comparison, goal.peer) or "", [])
        rounds = times_as_good(goal.row, rounds, theirs)
        what, form = goal.row.removesuffix(", ms"), "{:.2f}x"
        wanted = f"{goal.figure:g}x as fast as {goal.peer}"
    elif below:
        what, form, wanted = goal.row, "{:.2f}", f"below {goal.figure:g}"
    else:
        what, form, wanted = goal.row, "{:,.0f}", f"{goal.figure:g} per second"
    if not rounds:
        return [what, wanted, "not measured", "", ""]
    middle, ordered = statistics.median(rounds), sorted(rounds, reverse=below)
    is_reached = middle < goal.figure if below else middle >= goal.figure
    said = form.format(middle)
    if not goal.peer:
        said += f", {middle / goal.figure:.2f}x the {'limit' if below else 'goal'}"
    spread = f"{form.format(ordered[0])}, {form.format(ordered[-1])}"
    return [what, wanted, said, spread, "yes" if is_reached else "no"]
