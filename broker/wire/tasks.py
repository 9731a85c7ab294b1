"""The protocol for what the cluster knows of tasks: their history and numbers, workers, deploys.

    Settle(ends) --> the queue's shard: rows and slices --its leader--> HistorySeal, NumbersSeal
    SearchHistory, ListFailures, CountTasks --> every shard, a step each --> an answer with `next`

A long search takes several operations. `after` and `next` have one number for each shard: where it
goes on there, or 0 if it has nothing more.
"""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta

from broker.wire.base import Answer, ClientCommand, ClientOperation, Command
from broker.wire.task_ends import EndState, TaskEnd

DAY_MS: Final = 24 * 3_600_000
HISTORY_MS: Final = 7 * DAY_MS
HISTORY_BYTES: Final = 1 << 30
"""The limits of the history, until somebody sets others."""
HISTORY_MS_MAX: Final = 3660 * DAY_MS
HISTORY_BYTES_LEAST: Final = 1 << 20
HISTORY_BYTES_MAX: Final = 16 << 30
RECORDS_MAX: Final = 1000
"""Tasks on one page."""

FINE_MS: Final = 10_000
COARSE_MS: Final = 300_000
SPANS_MS: Final = {FINE_MS: 3_600_000, COARSE_MS: 7 * DAY_MS}
"""The length of a slice of time -> for how long its numbers are kept."""
OTHER_TASKS: Final = "(other tasks)"
"""The name under which tasks count if a shard has too many names."""

_Cursor = Annotated[tuple[Annotated[int, Meta(ge=0)], ...], Meta(max_length=4096)]


# --- the history --------------------------------------------------------------------------


class TaskFilter(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Which ended tasks somebody wants. A task must meet all that is given."""

    since_ms: int = 0  #: it ended at this Unix time or later
    until_ms: int = 0  #: it ended before this time; 0: no limit
    states: tuple[EndState, ...] = ()  #: one of these
    task: str = ""  #: its whole name, or the end of it behind a dot; `*` stands for any text
    queue: str = ""
    worker: str = ""
    key: str = ""
    error: str = ""  #: the name of the exception's class, in any case
    cause: str = ""  #: as `FailureCause.cause` has it
    text: str = ""
    """Each of these words is in its name, arguments, worker, key or error, in any case. Or this is
    its id, or that of its parent, root or group."""
    task_id: str = ""
    root_id: str = ""  #: this task, and all that followed from it
    group_id: str = ""
    parent_id: str = ""  #: this task has sent it
    leads_to: str = ""  #: this waits for it: its group, or one of `TaskEnd.followers`


def is_named(name: str, wanted: str) -> bool:
    """Whether a task's name is what `TaskFilter.task` asks for."""
    pattern = wanted.replace("[", "[[]").replace("?", "[?]")
    return fnmatchcase(name, pattern) or fnmatchcase(name, f"*.{pattern}")


class EndedTask(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A row of the history."""

    ended_ms: int  #: the time of the entry with its settlement
    vhost: str
    queue: str
    end: TaskEnd


class SearchHistory(ClientOperation, frozen=True, tag=100):
    """Find ended tasks of the virtual host, the newest first. Reply: a `FoundTasks`."""

    filter: TaskFilter
    after: _Cursor = ()  #: `next` of the answer before
    limit: int = 100
    tracebacks: bool = False
    messages: bool = False  #: without this, the payload of a `KeptMessage` is empty


class FoundTasks(msgspec.Struct, frozen=True, array_like=True):
    """What one step of a search has found. It may be nothing although there is more."""

    rows: list[EndedTask]
    next: tuple[int, ...] | None  #: None: there are no more
    left: int = 0  #: tasks that are still to be looked at


class FailureCause(msgspec.Struct, kw_only=True):
    """The runs of one task that failed for the same cause."""

    task: str
    cause: str  #: the error and its message, with `#` in place of numbers and ids
    error: str  #: the name of the exception's class
    message: str  #: of the last one
    count: int
    first_ms: int
    last_ms: int
    example_id: str  #: the id of the last one
    folded: bool = False
    """True: this sums up the causes that are not listed, so `cause` is only a label."""

    def add(self, other: FailureCause) -> None:
        """Count more failures with the same cause."""
        self.count += other.count
        self.first_ms = min(self.first_ms, other.first_ms)
        if other.last_ms > self.last_ms:
            self.last_ms, self.message = other.last_ms, other.message
            self.example_id = other.example_id


def add_causes(known: dict[tuple[str, str], FailureCause], more: Iterable[FailureCause]) -> None:
    """Count more failures. known: by task and cause."""
    for failure in more:
        same = known.setdefault((failure.task, failure.cause), failure)
        if same is not failure:
            same.add(failure)


class ListFailures(ClientOperation, frozen=True, tag=101):
    """Count failed tasks of the virtual host by their causes. Reply: a `FoundCauses`."""

    filter: TaskFilter
    after: _Cursor = ()
    fold: bool = False  #: the client has too many causes, so shards may fold the rare ones


class FoundCauses(msgspec.Struct, frozen=True, array_like=True):
    """What one step has counted. A cause may come several times."""

    causes: list[FailureCause]
    next: tuple[int, ...] | None
    left: int = 0


class HistorySeal(Command, frozen=True, tag=130):
    """Replace the oldest rows in a shard's memory by this block, which stays in the log.

    Nothing happens unless `first` is the number of the oldest row.
    """

    first: int
    count: int
    summary: bytes  #: what a search needs to pass over the block: see `tasks/blocks.py`
    value: bytes  #: the rows, compressed


class HistoryTrim(Command, frozen=True, tag=131):
    """Forget the rows with lower numbers, and the numbers of slices that are too old."""

    before: int
    is_off: bool = False  #: forget all rows, and add none
    limits_index: int = 0
    """The entry of shard 0 that has set the limits. After a later one, nothing happens."""


class KeepHistory(ClientOperation, frozen=True, tag=102):
    """Set the limits of the cluster's history. Confirmed."""

    keep_ms: int | None = None  #: 0: keep no history; None: as before
    bytes_max: int | None = None  #: on the disk of each node


class HistoryKeep(ClientCommand, frozen=True, tag=132):
    """Set the limits of the history, on shard 0."""

    keep_ms: int | None
    bytes_max: int | None


class ShowHistory(ClientOperation, frozen=True, tag=103):
    """Ask how large the history is, in all virtual hosts. Reply: a `HistorySize`."""


class HistorySize(msgspec.Struct, frozen=True, kw_only=True):
    """The limits of the cluster's history, and what it has."""

    keep_ms: int = HISTORY_MS  #: 0: no history is kept
    bytes_max: int = HISTORY_BYTES
    tasks: int = 0
    bytes: int = 0
    oldest_ms: int | None = None  #: when the oldest task in it ended


class AnnounceAgain(ClientOperation, frozen=True, tag=108):
    """Say in the audit log that the client is about to send failed tasks again. Confirmed."""

    chosen: Annotated[dict[str, str | int], Meta(max_length=32)]  #: by which filters
    tasks: int


class RecordRun(ClientOperation, frozen=True, tag=109):
    """Add a run to the history that no settlement can report. Confirmed.

    That is the body of a failed chord, which has no message, and a run whose worker was lost.
    """

    queue: str
    end: bytes  #: an encoded `TaskEnd`


class RunRecord(ClientCommand, frozen=True, tag=135):
    """Add a run to the history and the statistics of a shard."""

    vhost: str
    queue: str
    end: bytes


# --- numbers for each task name -------------------------------------------------------------


class CountTasks(ClientOperation, frozen=True, tag=104):
    """Get the slices with the numbers of the virtual host's tasks. Reply: a `FoundSlices`."""

    step_ms: int  #: one of `SPANS_MS`
    since_ms: int = 0
    after: _Cursor = ()


class FoundSlices(msgspec.Struct, frozen=True, array_like=True):
    """Slices as the shards keep them. The client adds them up: see `task_counts.py`."""

    pages: list[bytes]
    next: tuple[int, ...] | None
    now_ms: int = 0  #: by the cluster's clock


class NumbersSeal(Command, frozen=True, tag=133):
    """Replace the oldest slices in a shard's memory by this page, which stays in the log.

    Nothing happens unless `first_ms` is the beginning of the oldest slice.
    """

    step_ms: int
    first_ms: int
    count: int
    value: bytes  #: a map from virtual hosts to their `pages`, as in `FoundSlices`


# --- workers that went ----------------------------------------------------------------------


class ListGoneWorkers(ClientOperation, frozen=True, tag=105):
    """List the workers of the virtual host that went in the last day, the newest first.

    Reply: a list of `GoneWorker`.
    """


class LostTask(msgspec.Struct, kw_only=True):
    """A task that a worker had when it went away."""

    queue: str
    message: int  #: the id of its message there
    task_id: str = ""  #: "": no other worker has ended it yet
    task: str = ""


class GoneWorker(msgspec.Struct, kw_only=True):
    """A worker that has left the cluster, and what became of its tasks."""

    worker: str  #: its name, such as w1@web1
    host: str
    pid: str
    vhost: str
    session: int
    since_ms: int  #: when it began to consume
    at_ms: int = 0  #: when the cluster noticed that it was gone
    goodbye: bool = False  #: it closed its connection. Otherwise it was killed or cut off
    reason: str = ""  #: why its session ended; "": not known
    returned: int = 0  #: messages that went back to their queues
    lost: int = 0  #: tasks that it ran, and that failed with it
    tasks: list[LostTask] = []  #: the first of them
    went_back: list[LostTask] = []
    """The oldest of the returned ones, if it said no goodbye. With late acknowledgement it has run
    some of these, and they run again."""


def merged_workers(parts: Iterable[GoneWorker]) -> list[GoneWorker]:
    """Return each worker once, with what it had in all shards; the one that went last first."""
    workers: dict[int, GoneWorker] = {}
    for part in parts:
        known = workers.get(part.session)
        workers[part.session] = (
            part
            if known is None
            else msgspec.structs.replace(
                known if known.reason else part,
                since_ms=min(known.since_ms, part.since_ms),
                at_ms=min(known.at_ms, part.at_ms),
                returned=known.returned + part.returned,
                lost=known.lost + part.lost,
                tasks=known.tasks + part.tasks,
                went_back=known.went_back + part.went_back,
            )
        )
    return sorted(workers.values(), key=lambda each: (each.at_ms, each.session), reverse=True)


class TasksRevoked(Answer, frozen=True, tag=20):
    """Somebody has revoked these tasks, and a worker holds one of them: perhaps this one.

    Only consumers that have named their worker get this. It is not repeated if it is lost.
    """

    keys: tuple[int, ...]  #: see `task_key`


# --- deploys --------------------------------------------------------------------------------


class Deploy(msgspec.Struct, frozen=True, kw_only=True):
    """The moment at which a new version of an application began to run."""

    name: str  #: such as a commit or a version
    at_ms: int
    vhost: str
    note: str = ""


class MarkDeploy(ClientOperation, frozen=True, tag=106):
    """Note a deploy in the virtual host. Reply: its time."""

    name: str
    note: str = ""
    at_ms: int = 0  #: 0: now


class DeployMark(ClientCommand, frozen=True, tag=134):
    """Note a deploy, on shard 0. Replies its time."""

    vhost: str
    name: str
    note: str
    at_ms: int


class ListDeploys(ClientOperation, frozen=True, tag=107):
    """List the deploys of the virtual host, the newest first. Reply: a list of `Deploy`."""


_HistoryOperation: TypeAlias = (
    SearchHistory | ListFailures | KeepHistory | ShowHistory | AnnounceAgain | RecordRun
)
TaskOperation: TypeAlias = (
    _HistoryOperation | CountTasks | ListGoneWorkers | MarkDeploy | ListDeploys
)
TaskCommand: TypeAlias = (
    HistorySeal | HistoryTrim | HistoryKeep | NumbersSeal | DeployMark | RunRecord
)
