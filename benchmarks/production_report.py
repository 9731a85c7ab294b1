"""Renders the steady-load benchmark as tables."""

import statistics

from benchmarks import blocks, plots
from benchmarks.figures import FSYNCS, ITERATIONS, PRODUCER_CPU, WORKER_CPU, Figures, SteadyLoad

CORNER = "Lower is better"


def table(figures: Figures, brokers: list[str]) -> str:
    """Format a row per figure and a column per broker."""
    lines = [[CORNER, *brokers]]
    for row, seen in figures.items():
        lines.append([row, *(number(seen[name]) if name in seen else "" for name in brokers)])
    return blocks.markdown(lines)


def number(value: float) -> str:
    """Format a figure, keeping a decimal up to 100 so that close brokers can be told apart."""
    return f"{value:.1f}" if 1 <= value < 100 else plots.number(value)


def ratios(seen: SteadyLoad) -> str:
    """Format how many times better the first broker is than each of the others."""
    first, *others = seen.brokers
    lines = [[f"Above 1x, {first} is better than", *others]]
    for row, figures in seen.figures().items():
        ours = figures.get(first, 0)
        cells = [f"{figures[n] / ours:.2f}x" if n in figures and ours > 0 else "" for n in others]
        if any(cells):
            lines.append([row, *cells])
    return blocks.markdown(lines)


def summary(seen: SteadyLoad) -> str:
    """Return all figures, including the clients' CPU time, and their ratios."""
    parts = [table(seen.figures(), seen.brokers)]
    if len(seen.brokers) > 1:
        parts.append(ratios(seen))
    others = (
        f"Other programs used {statistics.median(seen.others):.1f} cores. When idle, all brokers "
        f"and their clients together used {statistics.fmean(seen.background):.0%} of a core."
    )
    return "\n\n".join([*parts, f"{_samples(seen)} {others}"])


def block(seen: SteadyLoad, command: str, machine: str) -> str:
    """Return the block for the benchmarks page, without internal counters and the clients' CPU."""
    method = f"{blocks.measured_with(command, machine)} {_samples(seen)}"
    if seen.busy:
        method += " **The machine was busy**, which inflates the latencies."
    omitted = (ITERATIONS, FSYNCS, WORKER_CPU, PRODUCER_CPU)
    rows = {row: each for row, each in seen.figures().items() if not row.endswith(omitted)}
    return f"{method}\n\n{table(rows, seen.brokers)}"


def _samples(seen: SteadyLoad) -> str:
    counts = " and ".join(
        f"{sum(len(window.delays) for window in windows[seen.brokers[0]]):,}"
        for windows in seen.windows.values()
    )
    rounds = f"{seen.rounds} alternating rounds" if seen.rounds > 1 else "one round"
    return f"Percentiles cover {counts} tasks per broker, from {rounds} of {seen.seconds} s."
