"""Protocol for erasing runs from the task history, and last errors from the statistics.

1. `FindErasable` returns the positions of the matching data. It is a query, so the search
   text never reaches a log.
2. `EraseRuns` becomes a `RunsErase` in each shard, which clears the matches that are in memory
   and queues the others.
3. The leader replaces each affected block and page with a `HistorySeal` or `NumbersSeal`, and
   then logs `ErasureFinish`. After a failover, the new leader continues with the queue.
"""

from collections import Counter
from enum import IntEnum
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from broker.wire.base import ClientCommand, ClientOperation, Command
from broker.wire.task_ends import NAME_MAX, PROGRESS_KEY, RESULT_KEY, EndState, ResultPlace
from broker.wire.tasks import Cursor, TaskFilter

ERASED_MAX: Final = 1000
"""Maximum number of runs, and of last errors, in one `EraseRuns`."""
RESULT_KEYS: Final = (RESULT_KEY, "django-task-", PROGRESS_KEY)
"""The prefixes of a task id in the key of a result, a `django.tasks` record or a checkpoint."""
FIND_RESULTS: Final = "result.erasable"
"""The query that searches a shard's results. The result service responds to it."""

_Position = Annotated[int, Meta(ge=0, le=1 << 53)]
_Name = Annotated[str, Meta(max_length=NAME_MAX)]


class Source(IntEnum):
    """A kind of stored data that can contain a task's arguments or errors."""

    RUNS = 0
    LAST_ERRORS = 1
    RESULTS = 2  #: only `TaskFilter.text` applies


class ChordCopy(IntEnum):
    """A chord's copy of a result or of arguments. See `broker.tasks.model.chord_keys`."""

    NONE = 0
    PART = 1  #: a part of a running chord
    REPAIR = 2  #: a part or the body of a failed chord
    OFFER = 3  #: the result of a retried part


class FindErasable(ClientOperation, frozen=True, tag=121):
    """Find the virtual host's data that an erasure would delete. Reply: a `FoundErasable`.

    `filter.text` must occur as a phrase, which may also be in a traceback or a stored message.
    """

    source: Source
    filter: TaskFilter
    after: Cursor = ()
    embedded: bool = False  #: also find an address within a longer name; see `Phrase`


class Erasable(msgspec.Struct, frozen=True, array_like=True):
    """A run, last error or result that matches a `FindErasable`."""

    shard: int
    task_id: str
    task: str = ""
    ended_ms: int = 0
    state: EndState = EndState.FAILURE
    queue: str = ""
    number: int = 0  #: the row number of a run
    long_id: str = ""  #: the full task id, if `task_id` was shortened and the message is stored
    copy: ChordCopy = ChordCopy.NONE  #: set for chord data, which has no `task_id`
    key: str = ""  #: the key of that chord, repair chord or offer
    is_embedded: bool = False  #: it matches only because of `FindErasable.embedded`
    result: ResultPlace = ResultPlace.SEARCHABLE  #: of a run


class Unsearched(msgspec.Struct, array_like=True):
    """The data that a search step could not read, and that did not match otherwise."""

    messages: dict[str, int] = {}  #: see `Remaining.unreadable_runs`
    results: list[tuple[str, str]] = []  #: (task name, task ID); these results may have expired
    large_results: int = 0  #: see `Remaining.large_results`

    def add(self, other: Unsearched) -> None:
        self.messages = dict(Counter(self.messages) + Counter(other.messages))
        self.results += other.results
        self.large_results += other.large_results


class FoundErasable(msgspec.Struct, frozen=True, array_like=True):
    """The results of one search step. A last error or result can occur in several steps."""

    found: list[Erasable]
    next: tuple[int, ...] | None
    left: int = 0  #: number of runs still to be scanned
    embedded: bool = False  #: `FindErasable.embedded` was applied; clients of 0.5.0 check this
    truncated: dict[str, int] = {}  #: see `Remaining.truncated_runs`
    unsearched: Unsearched = msgspec.field(default_factory=Unsearched)


class ErasableQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The per-shard query for `FindErasable`."""

    vhost: str
    filter: TaskFilter
    before: int
    embedded: bool = False


class ErasableStep(msgspec.Struct, frozen=True, array_like=True):
    """A shard's response to an `ErasableQuestion`."""

    found: list[Erasable]
    before: int  #: cursor for the next step; 0 if the search is complete
    left: int = 0
    embedded: bool = False  #: the question's `embedded` was applied
    truncated: dict[str, int] = {}  #: see `Remaining.truncated_runs`
    unsearched: Unsearched = msgspec.field(default_factory=Unsearched)


class EraseRuns(ClientOperation, frozen=True, tag=122):
    """Erase runs and last errors of the virtual host. Confirmed once the erasure is stored.

    It is complete when `HistorySize.erasures_pending` is 0.
    """

    #: (shard, row number)
    runs: Annotated[tuple[tuple[_Position, _Position], ...], Meta(max_length=ERASED_MAX)]
    #: (shard, task name, time of the failure)
    errors: Annotated[tuple[tuple[_Position, _Name, _Position], ...], Meta(max_length=ERASED_MAX)]
    filters: _Name = ""  #: the names of the filters that were used, for the audit log


class RunsErase(ClientCommand, frozen=True, tag=136):
    """Erase a virtual host's history rows and last errors in one shard."""

    vhost: str
    numbers: tuple[int, ...]
    errors: tuple[tuple[str, int], ...]  #: (task name, time of the failure)


class ErasureFinish(Command, frozen=True, tag=137):
    """Record that the blocks and pages of the oldest pending `RunsErase` have been replaced."""

    id: int  #: command id of the `RunsErase`


ErasureOperation = FindErasable | EraseRuns
ErasureCommand = RunsErase | ErasureFinish


class Remaining(msgspec.Struct, kw_only=True):
    """Data that an erasure does not delete, and that can bring the erased data back.

    Queues, chords, schedules and `large_results` are searched only if a phrase is the only filter,
    except for `unfinalized_tasks` and the `messages` of running tasks that have a checkpoint.
    """

    unfinalized_tasks: int = 0  #: removed or lost tasks, whether or not they match
    messages: dict[str, int] = {}  #: matching messages other than dead letters, by queue
    running_chords: int = 0  #: unfinished chords with a matching part
    schedule_entries: int = 0
    schedule_names: dict[str, list[str]] = {}  #: up to 100 of those entries, by application
    incomplete_queues: list[str] = []  #: not fully searched: too many or too large messages
    incomplete_schedules: list[str] = []  #: applications with entries that cannot be read
    task_ids: list[str] = []  #: up to 1,000 task IDs of `messages`
    embedded: int = 0  #: records that contain the address only within a longer name
    embedded_task_ids: list[str] = []  #: up to 1,000 task IDs of those records
    unreadable_messages: dict[str, int] = {}  #: encrypted or otherwise unreadable, by queue
    #: runs that do not match, but whose arguments the history has only in part, by task name
    truncated_runs: dict[str, int] = {}
    #: failed runs that do not match, but whose stored message is unreadable, by task name
    unreadable_runs: dict[str, int] = {}
    unreadable_results: dict[str, int] = {}  #: unreadable results of other runs, by task name
    large_results: int = 0  #: compressed results of any virtual host that exceed 4 MiB uncompressed
    external_results: int = 0  #: erased tasks whose result was stored in another backend
    external_task_ids: list[str] = []  #: up to 1,000 IDs of those tasks
