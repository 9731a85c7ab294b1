"""Protocol for the task history, task statistics, departed workers and deploy markers.

Workers report runs in `Settle.ends`. The queue's shard keeps them in memory as history rows and as
statistics per time slice, until its leader compresses them into the log with `HistorySeal` and
`NumbersSeal`.

`SearchHistory`, `ListFailures` and `CountTasks` do a bounded amount of work on every shard, so a
long search takes several operations. The cursors `after` and `next` contain one number per shard:
the position at which to continue, or 0 if the shard has no more results.
"""

from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from broker.wire.base import Answer, ClientCommand, ClientOperation, Command
from broker.wire.task_ends import EndState, TaskEnd

DAY_MS: Final = 24 * 3_600_000
HISTORY_MS: Final = 7 * DAY_MS
HISTORY_BYTES: Final = 1 << 30
"""Default age and size limits of the task history."""
HISTORY_MS_MAX: Final = 3660 * DAY_MS
HISTORY_BYTES_LEAST: Final = 1 << 20
HISTORY_BYTES_MAX: Final = 16 << 30
THIN_ABOVE: Final = 15 / 16
"""Share of the size limit above which the oldest runs are deleted, except for failures."""
RECORDS_MAX: Final = 1000
"""Maximum number of tasks on a page."""
ROOTS_MAX: Final = 1000
"""Maximum length of `TaskFilter.root_ids`."""
ANY_OF_MAX: Final = 256
"""Maximum length of `TaskFilter.any_of`."""

FINE_MS: Final = 10_000
COARSE_MS: Final = 300_000
SPANS_MS: Final = {FINE_MS: 3_600_000, COARSE_MS: 7 * DAY_MS}
"""Maps each length of time slice to how long statistics at that resolution are kept."""
OTHER_TASKS: Final = "(other tasks)"
"""Name under which tasks are counted once a shard has too many distinct task names."""

Cursor = Annotated[tuple[Annotated[int, Meta(ge=0)], ...], Meta(max_length=4096)]


# --- task history -------------------------------------------------------------------------


class TaskFilter(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Search criteria for finished tasks. A task must match every field that is set."""

    since_ms: int = 0  #: finished at or after this Unix time
    until_ms: int = 0  #: finished before this Unix time; 0: no limit
    states: tuple[EndState, ...] = ()  #: any of these states
    task: str = ""  #: full or short task name; `*` is a wildcard
    queue: str = ""
    worker: str = ""
    key: str = ""
    error: str = ""  #: name of the exception class, case-insensitive
    cause: str = ""  #: a `FailureCause.cause`
    text: str = ""
    """Words that must all occur, ignoring case, in the task's name, arguments, worker, fairness key
    or error. Alternatively, the id of the task or of its parent, root or group.
    """
    task_id: str = ""
    root_id: str = ""  #: this task and all of its descendants
    group_id: str = ""
    parent_id: str = ""  #: tasks sent by this task
    leads_to: str = ""  #: tasks that this id depends on, as their group or in `TaskEnd.followers`
    reruns: bool = False  #: skip most tasks that `raftmq task retry` did not send; only a hint
    repeats: bool = False
    """Skip most runs that are not a failure, a later run of its ID or its retry; only a hint."""
    root_ids: tuple[str, ...] = ()
    """Skip most runs that have none of these roots, of which there can be 1,000; only a hint."""
    any_of: tuple[str, ...] = ()
    """Up to 256 recorded IDs, of which one must match as `task_id` or `leads_to`; since 0.6.0."""


def matches_task_name(name: str, wanted: str) -> bool:
    """Return whether a task name matches a `TaskFilter.task` pattern."""
    pattern = wanted.replace("[", "[[]").replace("?", "[?]")
    return fnmatchcase(name, pattern) or fnmatchcase(name, f"*.{pattern}")


class EndedTask(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A row of the task history."""

    ended_ms: int  #: timestamp of the log entry that settled the task
    vhost: str
    queue: str
    end: TaskEnd


class SearchHistory(ClientOperation, frozen=True, tag=100):
    """Search the virtual host's finished tasks, newest first. Reply: a `FoundTasks`."""

    filter: TaskFilter
    after: Cursor = ()  #: `next` from the previous response
    limit: int = 100
    tracebacks: bool = False
    messages: bool = False  #: if false, the payload of each `KeptMessage` is empty
    knows_expected: bool = False  #: ignored, but nodes of 0.5.0 need it to be true


class FoundTasks(msgspec.Struct, frozen=True, array_like=True):
    """The results of one search step. A step can be empty even though more results follow."""

    rows: list[EndedTask]
    next: tuple[int, ...] | None  #: None: the search is complete
    left: int = 0  #: number of tasks still to be scanned


class FailureCause(msgspec.Struct, kw_only=True):
    """A summary of the runs of one task that failed with the same cause."""

    task: str
    cause: str  #: the error and its message, with `#` in place of numbers and ids
    error: str  #: name of the exception class
    message: str  #: error message of the latest failure
    count: int
    first_ms: int
    last_ms: int
    example_id: str  #: task id of the latest failure
    folded: bool = False
    """Whether this entry is the sum of unlisted causes, in which case `cause` is only a label."""

    def add(self, other: FailureCause) -> None:
        """Merge in further failures with the same cause."""
        self.count += other.count
        self.first_ms = min(self.first_ms, other.first_ms)
        if other.last_ms > self.last_ms:
            self.last_ms, self.message = other.last_ms, other.message
            self.example_id = other.example_id


def add_causes(known: dict[tuple[str, str], FailureCause], more: Iterable[FailureCause]) -> None:
    """Merge failures into `known`, which is keyed by (task, cause)."""
    for failure in more:
        same = known.setdefault((failure.task, failure.cause), failure)
        if same is not failure:
            same.add(failure)


class ListFailures(ClientOperation, frozen=True, tag=101):
    """Count the virtual host's failed tasks by cause. Reply: a `FoundCauses`."""

    filter: TaskFilter
    after: Cursor = ()
    fold: bool = False  #: allow shards to combine rare causes, because there are too many


class FoundCauses(msgspec.Struct, frozen=True, array_like=True):
    """The failure causes counted in one search step. A cause can occur more than once."""

    causes: list[FailureCause]
    next: tuple[int, ...] | None
    left: int = 0


class HistorySeal(Command, frozen=True, tag=130):
    """Replace a shard's oldest in-memory history rows with a block that is stored in the log.

    The command is ignored unless `first` is the number of the oldest row, and no erasure has been
    applied since the block was packed.
    """

    first: int
    count: int
    summary: bytes  #: lets a search skip the block; see `history/blocks.py`
    value: bytes  #: the rows, compressed
    revision: int = 0  #: number of erasures that the shard had applied when the block was packed
    replaces: int = 0  #: if set, the command id of the block that this one replaces instead
    erased: int = 0  #: number of erased rows in a replacement


class HistoryCheck(Command, frozen=True, tag=160):
    """Record which rows of some history blocks must outlive the others.

    The command is ignored if an earlier block is still unchecked.
    """

    first: int
    before: int  #: the blocks contain the rows from `first` up to this number, exclusive
    marks: dict[int, bytes]  #: little-endian bitmaps of those rows, by each block's first row
    deleted_ms: int = 0  #: estimated time of the newest run that an earlier release deleted


class HistoryThin(HistorySeal, frozen=True, tag=161):
    """Replace the oldest complete history blocks with one that has only their marked rows.

    The blocks contain `count` rows from `first`. The command is ignored if they have been trimmed,
    or if an erasure is pending or has been applied since they were read.
    """

    offsets: tuple[int, ...] = ()  #: the number of each row in `value`, minus `first`
    oldest_ms: int = 0
    newest_ms: int = 0


class HistoryTrim(Command, frozen=True, tag=131):
    """Delete the history rows numbered below `before`, and the statistics that have expired."""

    before: int
    is_off: bool = False  #: delete all rows and stop recording
    limits_index: int = 0
    """Index of the metadata shard entry that set the history limits.

    The command is ignored if the limits have changed since that entry.
    """


class KeepHistory(ClientOperation, frozen=True, tag=102):
    """Set the limits of the cluster's task history. Confirmed."""

    keep_ms: int | None = None  #: 0: disable the history; None: unchanged
    bytes_max: int | None = None  #: disk space per node


class HistoryKeep(ClientCommand, frozen=True, tag=132):
    """Set the limits of the task history on the metadata shard."""

    keep_ms: int | None
    bytes_max: int | None


class ShowHistory(ClientOperation, frozen=True, tag=103):
    """Get the size of the task history across all virtual hosts. Reply: a `HistorySize`."""


class HistorySize(msgspec.Struct, frozen=True, kw_only=True):
    """The limits and the current size of the cluster's task history."""

    keep_ms: int = HISTORY_MS  #: 0: the history is disabled
    bytes_max: int = HISTORY_BYTES
    tasks: int = 0
    bytes: int = 0
    oldest_ms: int | None = None  #: when the oldest recorded task finished
    erasures_pending: int = 0  #: unfinished batches of `raftmq task erase` in this virtual host
    runs_since_ms: int | None = None
    """No run that finished since then has been deleted, except by erasure. It is 0 if none has.
    """
    failures_since_ms: int | None = None  #: the same for failed runs, which are kept longer


class HistoryGap(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a requested period that the task history no longer covers.

    A time is Unix time in ms, or null if none of the requested runs of that kind are missing.
    """

    runs_before_ms: int | None = None  #: earlier runs that did not fail may be missing
    failures_before_ms: int | None = None  #: earlier failed, rejected and lost runs may be missing


class AnnounceAgain(ClientOperation, frozen=True, tag=108):
    """Record in the audit log that the client is about to retry failed tasks. Confirmed."""

    chosen: Annotated[dict[str, str | int], Meta(max_length=32)]  #: the filters that were used
    tasks: int


class RecordRun(ClientOperation, frozen=True, tag=109):
    """Record a run that cannot be reported by settling a message. Confirmed.

    The run is added to the task history. This applies to the body of a failed chord, which has no
    message, and to a run whose worker was lost.
    """

    queue: str
    end: bytes  #: an encoded `TaskEnd`
    message: int = 0  #: for a run whose worker was lost, the ID of its message


class RunRecord(ClientCommand, frozen=True, tag=135):
    """Add a run to the history and the statistics of a shard."""

    vhost: str
    queue: str
    end: bytes
    message: int = 0  #: does not affect the replicated state


# --- task statistics ------------------------------------------------------------------------


class CountTasks(ClientOperation, frozen=True, tag=104):
    """Get the virtual host's task statistics as time slices. Reply: a `FoundSlices`."""

    step_ms: int  #: one of `SPANS_MS`
    since_ms: int = 0
    after: Cursor = ()
    merge_ms: int = 0
    """If set, a shard may add up slices that are in the same interval of this length, and return
    the sum as a slice of that interval. Slices before `since_ms` or from `until_ms` on are never
    added to others.
    """
    until_ms: int = 0  #: only limits merging; 0: no limit


class FoundSlices(msgspec.Struct, frozen=True, array_like=True):
    """Task statistics by time slice, in the form in which the shards store them.

    The client aggregates them; see `task_counts.py`.
    """

    pages: list[bytes]
    next: tuple[int, ...] | None
    now_ms: int = 0  #: by the cluster's clock


class NumbersSeal(Command, frozen=True, tag=133):
    """Replace a shard's oldest in-memory time slices with a page that is stored in the log.

    The command is ignored unless `first_ms` is the start of the oldest slice.
    """

    step_ms: int
    first_ms: int
    count: int
    value: bytes  #: a map from virtual hosts to their `pages`, as in `FoundSlices`
    revision: int = 0  #: as in `HistorySeal`
    replaces: int = 0  #: if set, the command id of the page that this one replaces instead


# --- departed workers -----------------------------------------------------------------------


class ListGoneWorkers(ClientOperation, frozen=True, tag=105):
    """List the virtual host's workers that disconnected in the last day, newest first.

    Reply: a list of `GoneWorker`.
    """


class LostTask(msgspec.Struct, kw_only=True):
    """A task that was in flight to a worker when the worker disconnected."""

    queue: str
    message: int  #: message id in that queue
    task_id: str = ""  #: "": no other worker has finalized the task yet
    task: str = ""


class GoneWorker(msgspec.Struct, kw_only=True):
    """A worker that has left the cluster, and what happened to its tasks."""

    worker: str  #: worker name, such as w1@web1
    host: str
    pid: str
    vhost: str
    session: int
    since_ms: int  #: when it started consuming
    at_ms: int = 0  #: when the cluster detected that it was gone
    goodbye: bool = False  #: it disconnected cleanly, as opposed to being killed or cut off
    reason: str = ""  #: why its session was closed; "": unknown
    returned: int = 0  #: number of requeued messages
    lost: int = 0  #: number of running tasks that failed as a result
    tasks: list[LostTask] = []  #: the first few of those tasks
    went_back: list[LostTask] = []
    """The oldest requeued messages, if the worker disconnected unexpectedly. With late
    acknowledgement it had already started some of these tasks, and they will run again.
    """


def merged_workers(parts: Iterable[GoneWorker]) -> list[GoneWorker]:
    """Merge per-shard records into one record per worker, most recently departed first."""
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
    """Notifies workers that tasks were revoked after they had been delivered to a worker.

    Only consumers that have declared a worker name receive this. It is not resent if it is lost.
    """

    keys: tuple[int, ...]  #: see `task_key`


# --- deploy markers -------------------------------------------------------------------------


class Deploy(msgspec.Struct, frozen=True, kw_only=True):
    """A deploy marker: the time at which a new version of an application started running."""

    name: str  #: such as a commit or a version
    at_ms: int
    vhost: str
    note: str = ""


class MarkDeploy(ClientOperation, frozen=True, tag=106):
    """Record a deploy marker in the virtual host. Reply: its timestamp."""

    name: str
    note: str = ""
    at_ms: int = 0  #: 0: now


class DeployMark(ClientCommand, frozen=True, tag=134):
    """Record a deploy marker on the metadata shard. Returns its timestamp."""

    vhost: str
    name: str
    note: str
    at_ms: int


class ListDeploys(ClientOperation, frozen=True, tag=107):
    """List the virtual host's deploy markers, newest first. Reply: a list of `Deploy`."""


_HistoryOperation = (
    SearchHistory | ListFailures | KeepHistory | ShowHistory | AnnounceAgain | RecordRun
)
TaskOperation = _HistoryOperation | CountTasks | ListGoneWorkers | MarkDeploy | ListDeploys
_HistoryCommand = HistorySeal | HistoryCheck | HistoryThin | HistoryTrim | HistoryKeep
TaskCommand = _HistoryCommand | NumbersSeal | DeployMark | RunRecord
