"""Data model for the results of a broker comparison."""

import statistics
from dataclasses import dataclass, field

from benchmarks.meter import Latencies

BUSY_CORES = 0.3
"""CPU usage of other programs, in cores, above which only ratios are meaningful."""

Rounds = list[float]
Figures = dict[str, dict[str, float]]
"""Values by row and broker."""

RATES = (20, 100)
"""The published rates of steady load, in tasks per second."""
DELAY_P50, DELAY_P99 = "`delay()` p50, ms", "`delay()` p99, ms"
START_P50, START_P99 = "time to start p50, ms", "time to start p99, ms"
LATENCIES = (DELAY_P50, DELAY_P99, START_P50, START_P99)
SERVER_CPU = "server CPU per task, ms"
WORKER_CPU, PRODUCER_CPU = "worker CPU per task, ms", "producer CPU per task, ms"
ITERATIONS, FSYNCS = "loop iterations per task", "fsyncs per task"
IDLE_CPU = "idle server CPU, % of a core"


def at_rate(rate: int, figure: str) -> str:
    """Return the name of a steady-load row."""
    return f"{rate} tasks/s: {figure}"


@dataclass(frozen=True, slots=True)
class Window:
    """One broker under one steady rate for one round."""

    delays: list[float]  #: seconds that each `delay()` took
    starts: list[float]  #: seconds from each call of `delay()` to the start of its task
    totals: dict[str, float]  #: CPU time above idle, and counts, by the name of the figure


def pooled(windows: list[Window]) -> dict[str, float]:
    """Return the figures over all tasks of the windows, since percentiles cannot be averaged."""
    delays = Latencies([each for window in windows for each in window.delays])
    starts = Latencies([each for window in windows for each in window.starts])
    figures = {
        DELAY_P50: delays.percentile_ms(50),
        DELAY_P99: delays.percentile_ms(99),
        START_P50: starts.percentile_ms(50),
        START_P99: starts.percentile_ms(99),
    }
    for name in windows[0].totals:
        figures[name] = sum(window.totals[name] for window in windows) / len(delays.seconds)
    return figures


@dataclass(slots=True)
class SteadyLoad:
    """Results of the steady-load benchmark. CPU usage is in cores, with a value per round."""

    seconds: int = 0  #: duration of a window
    brokers: list[str] = field(default_factory=list)  #: the first is the baseline for ratios
    windows: dict[int, dict[str, list[Window]]] = field(default_factory=dict)  #: by rate, broker
    idle: dict[str, Rounds] = field(default_factory=dict)  #: each broker's idle servers
    background: Rounds = field(default_factory=list)  #: all idle servers, workers and producers
    others: Rounds = field(default_factory=list)  #: other programs

    @property
    def rounds(self) -> int:
        return len(self.others)

    @property
    def busy(self) -> bool:
        return statistics.median(self.others) > BUSY_CORES

    def figures(self, rounds: slice = slice(None)) -> Figures:
        """Return the figures pooled over the given rounds, by default all."""
        rows: Figures = {}
        for rate, windows in self.windows.items():
            for broker in self.brokers:
                for name, value in pooled(windows[broker][rounds]).items():
                    rows.setdefault(at_rate(rate, name), {})[broker] = value
        for broker, cores in self.idle.items():
            rows.setdefault(IDLE_CPU, {})[broker] = 100 * statistics.fmean(cores[rounds])
        return rows


@dataclass(slots=True)
class Comparison:
    """Results of a comparison, with one value per workload, broker and round."""

    command: str
    machine: str
    others: Rounds = field(default_factory=list)  #: cores used by other programs
    rows: dict[str, dict[str, Rounds]] = field(default_factory=dict)
    curves: dict[str, dict[str, dict[int, Rounds]]] = field(default_factory=dict)
    steady: SteadyLoad = field(default_factory=SteadyLoad)

    @property
    def busy(self) -> bool:
        return statistics.median(self.others) > BUSY_CORES

    @property
    def brokers(self) -> list[str]:
        """Names of the measured brokers. The first is the baseline for ratios."""
        measured = (*self.rows.values(), *self.curves.values())
        return list(dict.fromkeys(name for seen in measured for name in seen))

    def medians(self) -> Figures:
        """Return the median over the rounds of each row and broker."""
        return {
            row: {broker: statistics.median(rounds) for broker, rounds in seen.items()}
            for row, seen in self.rows.items()
        }


def less_is_better(row: str) -> bool:
    """Return whether lower is better for a row, which is the case if its name has a unit."""
    return ", ms" in row or ", %" in row


def times_as_good(row: str, one: Rounds, other: Rounds) -> Rounds:
    """Return how many times better `one` is than `other` in each round, which cancels noise."""
    if less_is_better(row):
        one, other = other, one
    return [a / b for a, b in zip(one, other, strict=False)]
