"""The protocol for messages in queues, and for the consumers of queues.

A message has a name for each stage of its way:

    Publish            Enqueue               Deliver              MessageDelivery
    client -> node     node -> shard's log   machine -> leader    node -> client
                       (stays there)         (an effect: the id)  (`Delivery` in the client)

Its payload is opaque here. Python clients put a `Content` into it.

An operation stands beside the command that it becomes. The protocol for the queues themselves is in
`metadata.py`, except for what the shard of a queue has to know.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, IntEnum
from hashlib import blake2b
from typing import Any, ClassVar, Final, TypeAlias

import msgspec

from broker.wire.base import Answer, Arguments, ClientCommand, ClientOperation, Command, Ids, Pairs
from broker.wire.settings import QueueSettings

AWAITED = 1 << 63
"""A bit of a task's key: others wait for the task's end, because it is one of a group.

If such a task is revoked, its message goes to a consumer, with a mark. The consumer reports this to
the store of the results.
"""


def task_key(task_id: str, *, awaited: bool = False) -> int:
    """Return the key of a task for `Publish.options["key"]`: 63 bits of the BLAKE2b hash of its id.

    awaited: others wait for the task's end, because it is one of a group. If the task is revoked,
    its message is not removed, but delivered with a mark. A search for a task finds it with either
    key.

    Among a billion messages, two ids have the same key with a probability of about 6 %.
    """
    key = int.from_bytes(blake2b(task_id.encode(), digest_size=8).digest(), "little") >> 1
    return key | AWAITED if awaited else key


# --- publish and consume ------------------------------------------------------------------


class Publish(ClientOperation, frozen=True, tag=3):
    """Publish a message. Confirmed once it is in every matching queue.

    mandatory: if no queue takes the message, it is refused with NO_ROUTE instead of dropped.
    """

    carries: ClassVar[bool] = True
    exchange: str
    routing_key: str
    mandatory: bool
    priority: int
    options: dict[str, Any] | None
    payload: bytes


class Enqueue(ClientCommand, frozen=True, tag=10):
    """Put one message into queues of this shard, at least one."""

    carries: ClassVar[bool] = True
    queues: tuple[int, ...]
    exchange: str
    routing_key: str
    priority: int  #: 0..9, higher first
    options: dict[str, Any] | None  #: rare envelope fields: ttl_ms, not_before_ms, dedup_id, ...
    payload: bytes  #: opaque to the broker


class Consume(ClientOperation, frozen=True, tag=4):
    """Subscribe to a queue. Reply: (shard, queue id)."""

    consumer: int  #: chosen by the client, never reused in a session
    queue: str
    window: int
    exclusive: bool = False
    priority: int = 0
    arguments: Arguments | None = None


class Subscribe(ClientCommand, frozen=True, tag=11):
    """Subscribe a consumer to a queue. It may hold `window` unsettled messages at a time."""

    consumer: int
    queue: int
    window: int  #: at least 0
    exclusive: bool = False
    priority: int = 0
    arguments: Arguments | None = None


class MessageDelivery(Answer, frozen=True, tag=6):
    """A message for a consumer. It is void if its term is below the shard's highest."""

    shard: int
    term: int
    consumer: int
    queue: int
    id: int
    count: int  #: deliveries so far, this one included: > 1 means redelivered
    exchange: str
    routing_key: str
    priority: int
    payload: bytes
    token: int = 0  #: greater than those of all earlier deliveries of the message
    revoked: bool = False  #: its task is revoked; the store of a group's results should be told
    early: bool = False  #: it was scheduled, and somebody has made it ready before its time
    ending: int = 0  #: an `Ending`, for which `revoked` is set too; 0: work on it
    may_begin: bool = False  #: all nodes know `Outcome.BEGUN`
    sent_ms: int = 0  #: Unix time of a task's publish; 0: it is no task, or the node is too old
    detail: str = ""  #: of the ending, see `why_ended`
    may_hold: bool = False  #: all nodes know `HoldMessage`
    is_counted: bool = False  #: a rate waits to hear when the work begins: see `StartMessage`


class CreditConsumer(ClientOperation, frozen=True, tag=6):
    """Set how many unsettled messages a consumer may hold (absolute). Confirmed."""

    shard: int
    consumer: int
    window: int


class Credit(ClientCommand, frozen=True, tag=13):
    """Set a consumer's window (an absolute number, effective at once)."""

    consumer: int
    window: int


class Cancel(ClientOperation, frozen=True, tag=5):
    """End a consumer. Confirmed after the last delivery to it has been sent."""

    shard: int
    consumer: int


class Unsubscribe(ClientCommand, frozen=True, tag=12):
    """End a consumer. Its messages stay checked out by its session until they are settled."""

    consumer: int


class Cancelled(Answer, frozen=True, tag=8):
    """The broker has ended this consumer, because its queue is gone."""

    consumer: int


class FetchMessage(ClientOperation, frozen=True, tag=9):
    """Take one message without a consumer. Answer: `Fetched`, or a reply None."""

    queue: str


class Fetch(ClientCommand, frozen=True, tag=16):
    """Check out one message without a consumer (basic.get). A repeat gets the same message."""

    queue: int


class Fetched(Answer, frozen=True, tag=7):
    """The message that a `FetchMessage` has taken."""

    revoked: ClassVar[bool] = False  #: as in `MessageDelivery`: who fetches runs no tasks
    early: ClassVar[bool] = False
    ending: ClassVar[int] = 0
    may_begin: ClassVar[bool] = False
    sent_ms: ClassVar[int] = 0
    detail: ClassVar[str] = ""
    may_hold: ClassVar[bool] = False
    is_counted: ClassVar[bool] = False
    seq: int
    shard: int
    queue: int
    id: int
    count: int
    ready: int  #: messages that are left
    exchange: str
    routing_key: str
    priority: int
    payload: bytes
    token: int = 0  #: as in `MessageDelivery`


class Outcome(IntEnum):
    """How a consumer settles a message."""

    ACK = 0  #: done, remove it
    REQUEUE = 1  #: back to its place in the queue; the next delivery is a redelivery
    DROP = 2  #: rejected, not to be delivered again: a dead letter where an exchange is for it
    RELEASE = 3  #: the application never got it: back as if not delivered
    BEGUN = 4  #: its work has begun and is not to be repeated; it makes room in the window
    ENDED = 5  #: the work that had begun is over, remove the message


class Ending(IntEnum):
    """Why a message is delivered although nobody is to work on it.

    The consumer ends the task as Celery would: with a result, callbacks and its part of a chord.
    """

    REVOKED = 1  #: it was revoked, and others wait for the end of its group
    LOST = 2  #: its worker went away after the work had begun
    UNDELIVERABLE = 3  #: it came back too often; afterwards it is a dead letter
    # The message of these has been removed from its queue, and the broker has made their record.
    EXPIRED = 4
    DROPPED = 5  #: by a full queue
    PURGED = 6
    DELETED = 7
    WITHDRAWN = 8  #: it was revoked
    QUEUE_DELETED = 9
    MERGED = 10  #: deduplication has merged it into another call


REMOVED: Final = int(Ending.EXPIRED)
"""The lowest `Ending` of a removed message."""

DEAD_LETTER: Final = "dead letter"
"""The detail of an `Ending` whose message is in other queues now."""

_WHY: Final[Mapping[int, str]] = {
    Ending.EXPIRED: "expired",
    Ending.DROPPED: "dropped by a full queue",
    Ending.PURGED: "purged",
    Ending.DELETED: "deleted",
    Ending.WITHDRAWN: "revoked",
    Ending.QUEUE_DELETED: "deleted with its queue",
}


def why_ended(ending: int, detail: str) -> str:
    """Return why a message was removed, for people.

    detail: who did it, if anybody; for a merged call, the id of the task that does its work.
    """
    if ending == Ending.MERGED:
        return f"merged into {detail}"
    why = _WHY.get(ending, "removed")
    if detail == DEAD_LETTER:
        return f"{why}, and kept as a dead letter"
    return f"{why} by {detail}" if detail else why


ENDS_TASKS: Final = "x-ends-tasks"
"""An argument of a consumer that is a worker of Celery: it can end tasks for an `Ending`."""

ENDS_TASKS_LOGGED: Final = "ends-tasks"
"""The same argument in a shard's log. A node writes it only if all nodes know `Outcome.BEGUN`.

Nodes of earlier releases write `ENDS_TASKS` into the log as it came. It means nothing there,
because their replicas would not follow it.
"""

ENDS_REMOVED: Final = "x-ends-removed-tasks"
"""An argument of a worker's consumer: it can also end tasks whose messages were removed.

It means nothing before `EndsBegin`. So nodes of all releases write it into the log as it came.
"""

BEAT_DUE: Final = "beat_due"
"""The header with the due time of a periodic task, in ISO 8601: `self.request.beat_due`."""

WORKER: Final = "x-worker"
"""An argument of a consumer: the name of its worker, such as w1@web1."""

WORKER_LOGGED: Final = "worker-host-pid"
"""The same with the worker's process, as a node writes it into a log if all nodes know workers."""


class SettleMessages(ClientOperation, frozen=True, tag=7):
    """Settle messages of one queue, see `Outcome`. Confirmed."""

    shard: int
    queue: int
    outcome: int
    ids: Ids
    ends: tuple[bytes, ...] = ()  #: for each id an encoded `TaskEnd`, or b""


class Settle(ClientCommand, frozen=True, tag=14):
    """Settle those of these messages of one queue that this session holds."""

    queue: int
    outcome: int
    ids: tuple[int, ...]
    ends: tuple[bytes, ...] = ()  #: as in `SettleMessages`


class AttachSession(ClientOperation, frozen=True, tag=8):
    """Tell a shard which of its deliveries the client has, after a `Resync` or a resume. Confirmed.

    The shard's leader sends again what else is checked out to the session. It also sends
    `Cancelled` for each consumer that the client names and the shard does not know any more.
    """

    shard: int
    held: Pairs  #: (queue id, message id)
    consumers: Ids = ()  #: of this shard, none that is being cancelled


class Attach(ClientCommand, frozen=True, tag=15):
    """Name the deliveries of this shard that the client has, and its consumers.

    All other deliveries are sent again. So is the end of a consumer that the client still names.
    """

    held: tuple[tuple[int, int], ...]  #: (queue, message id)
    consumers: tuple[int, ...] = ()


# --- messages that wait -------------------------------------------------------------------

# Messages that wait are ready, scheduled or parked. Ids of other messages are ignored.


class PurgeQueue(ClientOperation, frozen=True, tag=16):
    """Remove the messages that wait in a queue, except parked ones. Reply: how many."""

    name: str


class Purge(ClientCommand, frozen=True, tag=17):
    """Remove the ready and scheduled messages of a queue; those checked out stay. Replies how
    many."""

    queue: int
    by: str = ""  #: who asks for it, for the ends of tasks


class RemoveMessages(ClientOperation, frozen=True, tag=20):
    """Remove messages that wait in a queue: ready, scheduled or parked. Reply: how many."""

    queue: str
    ids: Ids


class Remove(ClientCommand, frozen=True, tag=20):
    """Remove messages that wait in a queue. Replies how many."""

    queue: int
    ids: tuple[int, ...]
    by: str = ""  #: as in `Purge`


class WakeMessages(ClientOperation, frozen=True, tag=21):
    """Make scheduled or parked messages ready. Reply: how many."""

    queue: str
    ids: Ids


class Wake(ClientCommand, frozen=True, tag=21):
    """Make scheduled and parked messages ready, each at its place. Replies how many."""

    queue: int
    ids: tuple[int, ...]


class MoveMessages(ClientOperation, frozen=True, tag=22):
    """Publish messages that wait in a queue again, and remove them there. Reply: how many.

    A message that no queue takes goes back to its place.
    """

    queue: str
    ids: Ids
    exchange: str
    routing_key: str | None = None  #: None: each message's own


class Move(ClientCommand, frozen=True, tag=22):
    """Publish messages that wait in a queue again, elsewhere. Replies how many."""

    queue: int
    ids: tuple[int, ...]
    exchange: str
    routing_key: str | None  #: None: each message's own


class RevokeTasks(ClientOperation, frozen=True, tag=23):
    """Remove the messages with these keys from all replicated queues. Reply: (removed, marked).

    Messages that are checked out are marked: if one comes back, it is dropped.
    """

    keys: Ids  #: see `task_key`


class Revoke(ClientCommand, frozen=True, tag=23):
    """Remove the messages with these keys from the queues of the shard. Replies (removed, marked).

    Messages that wait are removed. Those checked out are marked: if one comes back, it is dropped.
    """

    keys: tuple[int, ...]  #: see `protocol.task_key`
    vhost: str | None = None  #: only in its queues; None: in all
    by: str = ""  #: as in `Purge`


class Browse(ClientOperation, frozen=True, tag=26):
    """Look at a page of a queue's messages. Reply: a `PageView`."""

    queue: str
    state: str = "ready"
    after: tuple[int, ...] | None = None  #: `next` of the page before
    limit: int = 100  #: messages on the page
    task: str = ""  #: only Celery messages of this task
    task_id: str = ""  #: only the Celery message with this id
    older_ms: int = 0  #: only those published so long ago
    ids: Ids = ()  #: only these, whatever their state
    preview: int = 200  #: characters of the body


class FindTasks(ClientOperation, frozen=True, tag=27):
    """Find the messages of these tasks, in all replicated queues of the virtual host.

    Reply: a list of (task id, queue, message id, state). Only messages published with
    `options["key"]` are found.

    removed: also find removed messages whose tasks have no end yet. Their state is `ENDING`, and
    their `Ending` and its detail follow.
    """

    task_ids: tuple[str, ...]
    removed: bool = False


ENDING: Final = "ending"


# --- a queue at its shard -----------------------------------------------------------------


class QueueCreate(Command, frozen=True, tag=30):
    """Make a queue known to its shard. Nothing happens if the shard knows it already."""

    queue: int
    flags: int
    arguments: Arguments | None
    settings: QueueSettings | None = None
    topology: int = 0  #: the version of the topology from which the settings are
    vhost: str = ""
    name: str = ""


class Configure(Command, frozen=True, tag=36):
    """Change the settings of a queue, because a policy was set or deleted.

    topology: the version of the topology from which the settings are. The command is void if it is
    older than that of the present settings.
    """

    queue: int
    settings: QueueSettings
    topology: int


class Count(ClientCommand, frozen=True, tag=19):
    """Replies (ready, consumers) of a queue, in order with the session's other operations."""

    queue: int


class Retire(Command, frozen=True, tag=37):
    """Let nobody use a queue any more, unless somebody uses it now. Shard 0 will then remove it."""

    queue: int


class QueueDrop(ClientCommand, frozen=True, tag=18):
    """Delete the content and the consumers of a queue. Session 0: the broker itself asks."""

    queue: int
    if_unused: bool = False
    if_empty: bool = False
    by: str = ""  #: as in `Purge`


class Transferred(Command, frozen=True, tag=35):
    """Transfers that are over: those in `done` are in all their queues, `unroutable` ones in
    none."""

    done: tuple[int, ...]  #: numbers of transfers
    unroutable: tuple[int, ...] = ()


# --- tasks that await finalization: see queues/finalize/ ----------------------------------


class EndsBegin(Command, frozen=True, tag=38):
    """From now on, tasks of the shard whose messages are removed get an end."""


class EndsSort(Command, frozen=True, tag=39):
    """Count removed messages of the queue with this name, and keep some of them for a worker."""

    vhost: str
    name: str
    ids: tuple[int, ...]
    ends: tuple[bytes, ...]  #: for each id an encoded `TaskEnd`, or b""
    awaited: tuple[int, ...]  #: the ids of the tasks for which somebody may wait
    message_bytes: int = 0  #: of all these messages; replicas sweep when enough can be freed


class EndsWake(Command, frozen=True, tag=28):
    """Let workers look for the results of merged calls."""

    vhost: str
    name: str
    ids: tuple[int, ...]


class EndsForget(Command, frozen=True, tag=29):
    """Give up the removed tasks that have waited for a worker since before this time."""

    vhost: str
    name: str
    before_ms: int
    has_queue: bool = True  #: otherwise the marked messages go too


# --- messages that go to another queue ------------------------------------------------------


DEATHS: Final = "x-death"
"""The header or option with the list of a message's deaths, in RabbitMQ's format."""
FAILED_TASKS: Final = "celery.failed"
"""The queue in which workers keep Celery's tasks that failed for good. It has no consumer."""


class Reason(str, Enum):
    """Why a message leaves its queue."""

    EXPIRED = "expired"  #: it waited for longer than it may
    REJECTED = "rejected"  #: a consumer rejected it for good
    MAXLEN = "maxlen"  #: the queue was full
    DELIVERY_LIMIT = "delivery_limit"  #: it came back too often
    MOVED = "moved"  #: an operator or a client asked for it

    def __str__(self) -> str:
        return self.value


class Transfer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message that leaves its queue for others, as its shard's leader has to publish it."""

    number: int  #: 1, 2, ... in the order in which messages left queues of this shard
    queue: int  #: where it was
    id: int
    priority: int
    count: int  #: how often it was delivered
    reason: Reason
    exchange: str  #: where it goes; "" is the default exchange
    key: str | None  #: None: the message's own routing key
    at_ms: int  #: entry time
    # The old state of a moved message. If no queue takes the message, it goes back to this state.
    due_ms: int | None = None
    expires_ms: int | None = None
    parked: Reason | None = None
    # Stored here because the queue may be deleted before somebody asks for them.
    vhost: str = ""
    name: str = ""


# --- what a machine shows of its messages -------------------------------------------------


class MessageState(str, Enum):
    """The state of a message. In each queue it is in one state at a time."""

    READY = "ready"  #: it waits for a consumer
    SCHEDULED = "scheduled"  #: it waits for its due time
    CHECKED_OUT = "checked_out"  #: a session holds it
    PARKED = "parked"  #: dead, and no exchange takes it; it stays until somebody decides
    DEPARTING = "departing"  #: on its way to another queue

    def __str__(self) -> str:
        return self.value


STATES: Final = tuple(state.value for state in MessageState)
STATE_TEXTS: Final = {"checked_out": "checked out", "parked": "dead"}
"""What people read, where it is not the same."""


class QueueTally(msgspec.Struct, frozen=True, array_like=True):
    """How many messages a queue has in each state."""

    ready: int = 0
    scheduled: int = 0
    checked_out: int = 0
    parked: int = 0
    departing: int = 0
    consumers: int = 0
    oldest_id: int = 0  #: of the messages that are ready; 0: none is
    ready_bytes: int | None = None  #: None: not counted, as the queue has no limit in bytes
    unended: int = 0  #: tasks that only need an end; they are in none of the states


class Seen(msgspec.Struct, frozen=True, array_like=True):
    """A message in a queue, as one sees it without taking it."""

    id: int
    state: MessageState
    priority: int
    count: int = 0  #: how often it has been delivered
    due_ms: int | None = None  #: when a scheduled message will be ready
    expires_ms: int | None = None  #: when it will be gone, unless it is checked out then
    session: int = 0  #: who holds it ...
    consumer: int = 0  #: ... and as which consumer; -1: fetched; -2: the work has begun
    since: int = 0  #: the index of the entry that delivered it: its token
    reason: Reason | None = None  #: why it is parked or leaves
    revoked: bool = False  #: it waits for a consumer to say so: see `AWAITED`
    lost: bool = False  #: its worker went away, and it waits for a consumer to say so

    @property
    def cursor(self) -> tuple[int, ...]:
        """The place of the message in the order of its state. The next page begins behind it."""
        match self.state:
            case MessageState.READY:
                return self.priority, self.id
            case MessageState.SCHEDULED:
                return self.due_ms or 0, self.id
            case _:
                return (self.id,)


# --- what people see ----------------------------------------------------------------------

# Plain data: the shard's leader fills it, msgpack carries it to the client, JSON to people. Times
# are Unix time in ms; those of the past are those of entries, exact to about a second.
#
#     Browse    -> BrowseQuestion -> the queue's shard -> PageView of MessageViews
#     FindTasks -> FindQuestion   -> every queue shard -> (key, queue, id, state) of each message


BROWSE: Final = "browse"
FIND: Final = "find"
COUNT: Final = "count"
"""The kinds of these questions."""

LIMIT_MAX: Final = 1000
"""Messages on one page."""

LOOKED_MAX: Final = 1000
"""Most messages looked at for one page, including those that a filter excludes."""

PREVIEW_MAX: Final = 65_536
"""Most characters of a body that are shown."""

CHOSEN_MAX: Final = 10_000
"""Most messages that one operation removes, wakes or moves."""

TASKS_MAX: Final = 64
"""Most tasks that one operation searches for."""

REVOKED_MAX: Final = 1000
"""Most tasks that one operation revokes."""


class Holder(msgspec.Struct, frozen=True, kw_only=True):
    """The session that has a message checked out."""

    session: int
    consumer: int  #: -1: it was fetched
    node: str = ""  #: that serves the session; "" when it has just ended
    host: str = ""  #: as the client says
    pid: str = ""
    since_ms: int = 0  #: Unix time of the delivery


class Moment(msgspec.Struct, frozen=True, kw_only=True):
    """An event in the life of a message."""

    what: str  #: published, scheduled, due, delivered, died, checked_out, parked, ready, departing
    at_ms: int | None = None  #: Unix time; None: not known
    text: str = ""  #: for people
    is_now: bool = False  #: it is how the message is; `at_ms` is when somebody has looked


class MessageView(msgspec.Struct, frozen=True, kw_only=True):
    """A message in a queue."""

    queue: str
    id: int
    state: str  #: ready, scheduled, checked_out, parked, departing
    priority: int
    deliveries: int  #: so far
    published_ms: int
    age_ms: int
    exchange: str
    routing_key: str
    bytes: int  #: of the payload
    due_ms: int | None = None  #: of a scheduled message
    expires_ms: int | None = None
    holder: Holder | None = None  #: of one that is checked out
    token: int = 0  #: its fencing token, while it is checked out
    reason: str = ""  #: why it is parked or leaves
    revoked: bool = False  #: its task was; the next worker says so to those who wait for its group
    task: str = ""  #: Celery's name of the task; "" when it is none
    task_id: str = ""
    headers: dict[str, Any] = {}  #: long ones are cut
    properties: dict[str, Any] = {}
    body: str = ""  #: the first characters of it; bytes that are no text are shown as \\xNN
    body_bytes: int = 0
    deaths: list[dict[str, Any]] = []  #: RabbitMQ's x-death list, newest first
    timeline: list[Moment] = []  #: oldest first; the last one is now
    running: bool = False  #: a worker runs its task, which is not to run again
    lost: bool = (
        False  #: that worker went away; the next one says so to those who wait for the task
    )


class PageView(msgspec.Struct, frozen=True, kw_only=True):
    """A page of a queue's messages, and where the next page begins.

    A page may be empty and have a next one: a filter found nothing among the messages looked at.
    `next` is a place in the queue's order. So a message that stays in the queue is shown once.
    """

    messages: list[MessageView]
    next: tuple[int, ...] | None = None  #: None: there are no more
    looked: int = 0  #: messages looked at, including those that a filter excluded


class BrowseQuestion(msgspec.Struct, frozen=True, array_like=True):
    """`Browse`, as the queue's shard is asked."""

    queue: int
    name: str
    state: str
    after: tuple[int, ...] | None
    limit: int
    task: str
    task_id: str
    older_ms: int
    ids: tuple[int, ...]
    preview: int


class CountQuestion(msgspec.Struct, frozen=True, array_like=True):
    """Ask how many ready messages and consumers a queue of the shard has."""

    queue: int
    name: str


class FindQuestion(msgspec.Struct, frozen=True, array_like=True):
    """Ask which messages of the shard have one of these keys."""

    keys: tuple[int, ...]
    removed_in: str | None = None  #: a virtual host: see `FindTasks.removed`


_ConsumerOperation: TypeAlias = Consume | CreditConsumer | Cancel | SettleMessages | AttachSession
_SelectionOperation: TypeAlias = PurgeQueue | RemoveMessages | WakeMessages | MoveMessages | Browse
_TaskOperation: TypeAlias = RevokeTasks | FindTasks
_MessageOperation: TypeAlias = Publish | FetchMessage | _SelectionOperation | _TaskOperation
QueueOperation: TypeAlias = _ConsumerOperation | _MessageOperation
_ConsumerCommand: TypeAlias = Subscribe | Credit | Unsubscribe | Fetch | Settle | Attach
_SelectionCommand: TypeAlias = Purge | Remove | Wake | Move | Revoke
_QueueCommand: TypeAlias = QueueCreate | Configure | Count | Retire | QueueDrop | Transferred
_EndsCommand: TypeAlias = EndsBegin | EndsSort | EndsWake | EndsForget
MessageCommand: TypeAlias = (
    Enqueue | _ConsumerCommand | _SelectionCommand | _QueueCommand | _EndsCommand
)

QUEUE_CHANGES: Final[Mapping[type[ClientOperation], type[MessageCommand]]] = {
    Consume: Subscribe,
    CreditConsumer: Credit,
    Cancel: Unsubscribe,
    FetchMessage: Fetch,
    AttachSession: Attach,
    PurgeQueue: Purge,
    RemoveMessages: Remove,
    WakeMessages: Wake,
    MoveMessages: Move,
}
"""Operation on a queue or a consumer -> its command, which has the queue's id, not its name."""
