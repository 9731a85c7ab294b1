"""Performance goals, and their evaluation against a comparison."""

import re
import statistics
from collections.abc import Iterable
from dataclasses import dataclass

from benchmarks import figures
from benchmarks.blocks import markdown
from benchmarks.figures import Comparison, Figures, Rounds, SteadyLoad, at_rate, times_as_good

RABBITMQ = "RabbitMQ"
SYNCING_REDIS = "Redis, fsync always"
OURS = "RaftMQ, 3 nodes"
OUR_SINGLE_NODE = "RaftMQ, 1 node"


@dataclass(frozen=True, slots=True)
class Goal:
    """Target for one row: a minimum ratio to `peer` if given, or else a maximum value."""

    row: str
    figure: float
    peer: str = ""  #: broker name without the version
    broker: str = OURS


STEADY_GOALS = (
    *(
        Goal(at_rate(rate, latency), 1.2, RABBITMQ)
        for rate in figures.RATES
        for latency in figures.LATENCIES
    ),
    *(Goal(at_rate(rate, figures.SERVER_CPU), 1.0, RABBITMQ) for rate in figures.RATES),
    Goal(at_rate(20, figures.ITERATIONS), 10),
    Goal(at_rate(20, figures.FSYNCS), 5),
    *(
        Goal(at_rate(rate, figures.DELAY_P50), 0.8, SYNCING_REDIS, OUR_SINGLE_NODE)
        for rate in figures.RATES
    ),
)
COMPARISON_GOALS = (
    Goal("Celery: delay().get(), ms", 1.0, RABBITMQ),
    # Batched work must not get slower. These are the ratios from before tuning for steady load.
    Goal("publish in batches of 100", 9.4, RABBITMQ),
    Goal("consume, prefetch 100, ack each", 2.0, RABBITMQ),
    Goal("Celery: tasks per second, results ignored", 1.7, RABBITMQ),
    Goal("Celery: tasks per second", 1.0, RABBITMQ),
)


def named(brokers: Iterable[str], kind: str) -> str:
    """Return the first broker whose name starts with `kind`, ignoring its version, or `kind`."""
    return next((n for n in brokers if re.sub(r" \d+\.[\d.]+", "", n).startswith(kind)), kind)


def table(comparison: Comparison) -> str:
    """Return a Markdown table with a row for each goal of the parts that were measured."""
    lines = [["", "goal", "this run", "worst and best round", "reached"]]
    if comparison.steady.rounds:
        lines += _steady_lines(comparison.steady)
    for goal in COMPARISON_GOALS if comparison.rows else ():
        seen = comparison.rows.get(goal.row, {})
        ours, theirs = seen.get(goal.broker, []), seen.get(named(seen, goal.peer), [])
        rounds = times_as_good(goal.row, ours, theirs)
        lines.append(_line(goal, statistics.median(rounds) if rounds else None, rounds))
    return markdown(lines)


def _steady_lines(steady: SteadyLoad) -> list[list[str]]:
    """Judge each goal by the pooled figures, which are the published ones."""
    pooled = steady.figures()
    rounds = [steady.figures(slice(number, number + 1)) for number in range(steady.rounds)]
    lines = []
    for goal in STEADY_GOALS:
        values = [_value(goal, each) for each in rounds]
        lines.append(_line(goal, _value(goal, pooled), [v for v in values if v is not None]))
    return lines


def _value(goal: Goal, rows: Figures) -> float | None:
    seen = rows.get(goal.row, {})
    ours = seen.get(goal.broker)
    if not goal.peer:
        return ours
    theirs = seen.get(named(seen, goal.peer))
    return theirs / ours if ours and theirs else None


def _line(goal: Goal, value: float | None, rounds: Rounds) -> list[str]:
    what = goal.row.removesuffix(", ms") + ("" if goal.broker == OURS else f" ({goal.broker})")
    wanted = f"{goal.figure:g}x as good as {goal.peer}" if goal.peer else f"at most {goal.figure:g}"
    if value is None:
        return [what, wanted, "not measured", "", ""]
    form, ordered = "{:.2f}x" if goal.peer else "{:.1f}", sorted(rounds, reverse=not goal.peer)
    is_reached = value >= goal.figure if goal.peer else value <= goal.figure
    spread = f"{form.format(ordered[0])}, {form.format(ordered[-1])}"
    return [what, wanted, form.format(value), spread, "yes" if is_reached else "no"]
