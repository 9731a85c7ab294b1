"""The events of a round, which all processes append to one file, and their summary.

Times are those of `time.monotonic`, which is the same in all processes and is never shifted.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec import Struct

from tests.chaos.workflows.plan import REPLACING, Ending, FaultKind

EVERY_PROCESS = 0
ACK_S = 1.0
"""The time after a run in which the loss of its worker can still lose its record."""
SUCCESS_STORED = "success stored"
"""The point at which the result backend has confirmed a run's own return value."""


class Run(Struct, tag=True):
    """The start of a run. `History.of` fills in how and when it ended."""

    id: str  #: also its return value, so that each value names its origin
    step: str
    attempt: int
    task_id: str
    message: str  #: the same for all deliveries of a message, and for no copy of it
    args: list[Any]
    pid: int
    worker: int  #: the ID of the worker's main process
    at: float
    ending: Ending | None = None
    finished_at: float | None = None
    is_early: bool = False  #: its task lacks `acks_late`
    is_requeued: bool = True  #: if its pool process dies
    entered_at: float | None = None  #: when Celery began the call that reached the function `at`
    decided_at: float | None = None


class Decision(Struct, tag=True):
    """A run is about to return, raise, retry or replace itself."""

    run: str
    ending: Ending
    at: float


class ErrbackCall(Struct, tag=True):
    """An errback is being sent, or called directly."""

    step: str
    worker: int
    at: float  #: when the backend was asked to call the errbacks of the failed task


class Finish(Struct, tag=True):
    """Celery has done everything for a run, except to acknowledge its message."""

    run: str
    at: float


class Publish(Struct, tag=True):
    """A call that sends a task has returned."""

    run: str
    step: str
    args: list[Any]
    is_confirmed: bool  #: a group waits for its confirms only at the end
    at: float


class Fault(Struct, tag=True):
    kind: FaultKind
    pid: int  #: of a pool process or a worker, or `EVERY_PROCESS`
    at: float
    until: float | None = None  #: None if the process has died
    step: str = ""  #: the step that caused it, or that reached its time limit
    run: str = ""
    point: str = ""

    def hits(self, run: Run, before: float) -> bool:
        """Return whether it began before the given time, and can have disturbed the run."""
        is_victim = self.pid in (EVERY_PROCESS, run.pid, run.worker)
        return is_victim and self.at <= before and (self.until is None or run.at <= self.until)


class Request(Struct, tag=True):
    """A run asks for a fault that it cannot cause itself."""

    kind: FaultKind


class Loss(NamedTuple):
    """A message in `celery.lost`. Its task need not have started."""

    step: str
    task_id: str
    is_retried: bool = False  #: an operator has retried it, so it is no longer kept
    message_id: str = ""  #: in the queue that it was lost from


class Status(NamedTuple):
    """What a watch has yielded."""

    state: str
    done: int
    total: int | None
    failures: tuple[str, ...] = ()  #: task IDs
    gaps: tuple[str, ...] = ()
    at: float = 0


@dataclass
class Watch:
    statuses: list[Status] = field(default_factory=list)
    ended_at: float | None = None
    error: str = ""
    settled: Status | None = None  #: read later, if a fault has hit a run that replaced itself


@dataclass
class Cancel:
    """The calls of `cancel()` until one has returned, and the `get()` that follows them."""

    asked_at: float | None = None
    returned_at: float | None = None
    errors: list[tuple[float, float, str]] = field(default_factory=list)  #: with start and end
    has_result: bool = False


Event = Run | Decision | ErrbackCall | Finish | Publish | Fault | Request
State = tuple[str, Any]
"""A task's stored state and result."""


class EventLog:
    def __init__(self, folder: Path) -> None:
        self._path, self._offset = folder / "events.jsonl", 0

    def write(self, event: Event) -> None:
        """Append an event in one write, so that neither a kill nor another process splits it."""
        with self._path.open("ab", buffering=0) as file:
            file.write(msgspec.json.encode(event) + b"\n")

    def read_new(self) -> list[Event]:
        with self._path.open("a+b") as file:
            file.seek(self._offset)
            # Iterating over the file could return the rest of a half-written line as another one.
            lines = [line for line in file.read().splitlines(True) if line.endswith(b"\n")]
        self._offset += sum(map(len, lines))
        return [msgspec.json.decode(line, type=Event) for line in lines]


@dataclass
class History:
    """What happened to one workflow in one round."""

    runs: list[Run]
    publishes: list[Publish]
    faults: list[Fault]  #: including those of other workflows
    result: str | list[str] = ""  #: the task ID of the workflow's result, or those of a group
    states: dict[str, State] = field(default_factory=dict)  #: at the end, by task ID
    earlier_states: dict[str, State] = field(default_factory=dict)  #: after the previous round
    losses: list[Loss] = field(default_factory=list)
    errback_calls: list[ErrbackCall] = field(default_factory=list)
    has_results: bool = True  #: otherwise `states` proves nothing
    watch: Watch | None = None
    cancel: Cancel | None = None

    @classmethod
    def of(cls, number: int, events: Iterable[Event], losses: Iterable[Loss]) -> History:
        runs: dict[str, Run] = {}
        publishes, faults, calls = [], [], []
        for event in events:
            match event:
                case Run() if event.step.startswith(f"{number}."):
                    runs[event.id] = event
                case Decision() if event.run in runs:
                    runs[event.run].ending, runs[event.run].decided_at = event.ending, event.at
                case ErrbackCall():
                    calls.append(event)
                case Finish() if event.run in runs:
                    runs[event.run].finished_at = event.at
                case Publish() if event.run in runs:
                    publishes.append(event)
                case Fault():
                    faults.append(event)
        own = [loss for loss in losses if loss.step.startswith(f"{number}.")]
        return cls(list(runs.values()), publishes, faults, losses=own, errback_calls=calls)

    @property
    def result_ids(self) -> list[str]:
        return self.result if isinstance(self.result, list) else [self.result]

    @property
    def is_canceled(self) -> bool:
        return bool(self.cancel and self.cancel.asked_at)

    def runs_of(self, step: str) -> list[Run]:
        return [run for run in self.runs if run.step == step]

    def kept(self, step: str) -> int:
        return sum(loss.step == step and not loss.is_retried for loss in self.losses)

    def retried(self, step: str) -> int:
        return sum(loss.step == step and loss.is_retried for loss in self.losses)

    def is_retried(self, task_id: str) -> bool:
        return any(loss.task_id == task_id and loss.is_retried for loss in self.losses)

    def was_called(self, step: str) -> bool:
        return bool(self.runs_of(step) or self.kept(step))

    def is_hit(self, run: Run, before: float) -> bool:
        return any(fault.hits(run, before) for fault in self.faults)

    def disturbed_replacements(self) -> set[tuple[str, int]]:
        """Return the attempts that may be recorded only after their replacement has ended."""
        return {
            (run.step, run.attempt)
            for run in self.runs
            if run.ending in (Ending.LOOP, *REPLACING)
            and self.is_hit(run, run.finished_at + ACK_S if run.finished_at else math.inf)
        }

    def timeline(self) -> list[str]:
        """Describe the runs with the faults that occurred during them, and the owner's calls."""
        timed = []
        for run in self.runs:
            ending = run.ending.value if run.ending else "no ending"
            hits = [each for each in self.faults if each.hits(run, run.finished_at or math.inf)]
            faults = "".join(
                f", {each.kind.value}" + f" ({each.point})" * (each.run == run.id)
                for each in hits[:2]
            )
            call = f"{run.id}{run.args} {run.task_id[:8]} message {run.message}"
            timed.append((run.at, f"{call}: {ending}{faults}"))
        for state, done, total, failures, gaps, at in self.watch.statuses if self.watch else ():
            notes = " ".join([*(id[:8] for id in failures), *gaps])
            timed.append((at, f"  status: {state}, {done} of {total} {notes}"))
        if cancel := self.cancel:
            calls = (cancel.asked_at, "was called"), (cancel.returned_at, "has returned")
            timed += [(at, f"  cancel() {text}") for at, text in calls if at]
            timed += [(at, f"  cancel() has raised {error}") for _, at, error in cancel.errors]
        lines = [f"{at - min(timed)[0]:6.2f} s {text}" for at, text in sorted(timed)]
        for step, task_id, is_retried, _ in self.losses:
            lines.append(f"{'retried' if is_retried else 'kept'}: {step} {task_id[:8]}")
        return lines
