"""Protocol for publishing, consuming and managing the messages in queues.

A message is represented by a different type at each stage:

1. The client sends a `Publish` to its node.
2. The node sends an `Enqueue` to the queue's shard, which keeps it in its log.
3. The shard's state machine emits a `Deliver` effect, which contains the message id but no body.
4. The consumer receives a `MessageDelivery`, which the Python client exposes as a `Delivery`.

The payload is opaque at this level. Python clients store a `Content` in it.

Each operation is defined next to its command. Declaring and deleting queues is covered by
`metadata.py`, except for the commands that go to a queue's own shard.
"""

from collections.abc import Mapping
from enum import IntEnum, StrEnum
from hashlib import blake2b
from typing import Any, ClassVar, Final

import msgspec

from broker.wire.base import Answer, Arguments, ClientCommand, ClientOperation, Command, Ids, Pairs
from broker.wire.set_aside import WAIT_TEXTS
from broker.wire.settings import QueueSettings
from broker.wire.unique import HELD_TEXT, SUPERSEDED

AWAITED = 1 << 63
"""Bit in a task key that marks a member of a group, whose final state other tasks depend on.

When such a task is revoked, its message is still delivered, so that the consumer can record the
revocation in the result backend, even if that consumer does not finalize removed tasks.
"""


def task_key(task_id: str, *, awaited: bool = False) -> int:
    """Return a task's key for `Publish.options["key"]`: 63 bits of the BLAKE2b hash of its id.

    Among a billion messages, the probability of a collision is about 6%.

    Args:
        task_id: The Celery task id.
        awaited: Whether the task is in a group, so that other tasks depend on its final state.
            See `AWAITED`. Searches find the task with either key.
    """
    key = int.from_bytes(blake2b(task_id.encode(), digest_size=8).digest(), "little") >> 1
    return key | AWAITED if awaited else key


# --- publish and consume ------------------------------------------------------------------


class Publish(ClientOperation, frozen=True, tag=3):
    """Publish a message. Confirmed once it is in every matching queue.

    If `mandatory` is set, an unroutable message is rejected with NO_ROUTE instead of being dropped.
    """

    carries: ClassVar[bool] = True
    exchange: str
    routing_key: str
    mandatory: bool
    priority: int
    options: dict[str, Any] | None
    payload: bytes
    expects_queue: bool = False  #: like `mandatory`, except on fanout and topic exchanges


class Enqueue(ClientCommand, frozen=True, tag=10):
    """Add a message to one or more queues on this shard."""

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
    """Subscribe a consumer to a queue, with at most `window` messages in flight."""

    consumer: int
    queue: int
    window: int  #: at least 0
    exclusive: bool = False
    priority: int = 0
    arguments: Arguments | None = None


class MessageDelivery(Answer, frozen=True, tag=6):
    """Delivers a message to a consumer. It is stale if the shard has reached a higher term."""

    shard: int
    term: int
    consumer: int
    queue: int
    id: int
    count: int  #: number of deliveries, including this delivery; > 1 means redelivered
    exchange: str
    routing_key: str
    priority: int
    payload: bytes
    token: int = 0  #: fencing token, greater than in any earlier delivery of the message
    revoked: bool = False  #: the task was revoked, which its group's result backend must record
    early: bool = False  #: the message was scheduled and was made ready ahead of time
    ending: int = 0  #: an `Ending` (`revoked` is then also set); 0: run the task
    may_begin: bool = False  #: all nodes support `Outcome.BEGUN`
    sent_ms: int = 0  #: Unix time of the publish; 0: not a task, or the node is too old
    detail: str = ""  #: detail of the ending; see `removal_reason`
    may_hold: bool = False  #: all nodes support `HoldMessage`
    is_counted: bool = False  #: rate limited, so the consumer must send `StartMessage`
    is_unique: bool = False  #: the queue honored the message's unique ID
    may_decline: bool = False  #: the consumer may respond with `DeclineMessage`
    has_backlog: bool = False  #: more messages are ready in the queue
    may_buffer: bool = False  #: no limit is affected if the message waits in the client
    may_mark: bool = False  #: the shard supports `Outcome.MARK` and `Outcome.UNMARK`


class CreditConsumer(ClientOperation, frozen=True, tag=6):
    """Set a consumer's maximum number of in-flight messages, as an absolute value. Confirmed."""

    shard: int
    consumer: int
    window: int


class Credit(ClientCommand, frozen=True, tag=13):
    """Set a consumer's prefetch window to an absolute value, effective immediately."""

    consumer: int
    window: int


class Cancel(ClientOperation, frozen=True, tag=5):
    """Cancel a consumer. Confirmed after its last delivery has been sent."""

    shard: int
    consumer: int


class Unsubscribe(ClientCommand, frozen=True, tag=12):
    """Cancel a consumer. Its messages stay in flight until the session settles them."""

    consumer: int


class Cancelled(Answer, frozen=True, tag=8):
    """Notifies the client that a consumer was canceled because its queue was deleted."""

    consumer: int


class FetchMessage(ClientOperation, frozen=True, tag=9):
    """Fetch one message without a consumer. Answer: `Fetched`, or a reply of None."""

    queue: str


class Fetch(ClientCommand, frozen=True, tag=16):
    """Fetch one message without a consumer (basic.get). A retry returns the same message."""

    queue: int


class Fetched(Answer, frozen=True, tag=7):
    """The message returned by a `FetchMessage`."""

    revoked: ClassVar[bool] = False  #: see `MessageDelivery`; fetching clients run no tasks
    early: ClassVar[bool] = False
    ending: ClassVar[int] = 0
    may_begin: ClassVar[bool] = False
    sent_ms: ClassVar[int] = 0
    detail: ClassVar[str] = ""
    may_hold: ClassVar[bool] = False
    is_counted: ClassVar[bool] = False
    is_unique: ClassVar[bool] = False
    may_decline: ClassVar[bool] = False
    may_mark: ClassVar[bool] = False
    seq: int
    shard: int
    queue: int
    id: int
    count: int
    ready: int  #: number of ready messages remaining
    exchange: str
    routing_key: str
    priority: int
    payload: bytes
    token: int = 0  #: as in `MessageDelivery`


class Outcome(IntEnum):
    """How a consumer settles a message."""

    ACK = 0  #: acknowledge and remove the message
    REQUEUE = 1  #: return the message to its position; the next delivery is a redelivery
    DROP = 2  #: reject without requeuing; dead-lettered if the queue has an exchange for that
    RELEASE = 3  #: return the message as undelivered, because the application never saw it
    BEGUN = 4  #: the task started and must not be rerun; frees a slot in the prefetch window
    ENDED = 5  #: the started task finished, so remove the message
    MARK = 6
    """Like `BEGUN`, for a task that starts only after the response, so rates do not count it yet.

    The response lists any of the messages that the session no longer has.
    """
    UNMARK = 7  #: the marked task has not started, so requeue it if the session ends


class Ending(IntEnum):
    """Why a message is delivered for finalization instead of execution.

    The consumer finalizes the task as Celery would: it stores a result, calls the callbacks and
    completes the task's part of a chord.
    """

    REVOKED = 1  #: the task was revoked, and other tasks depend on its group
    LOST = 2  #: the worker was lost after the task had started
    UNDELIVERABLE = 3  #: the delivery limit was exceeded; it then becomes a dead letter
    # For the following reasons, the message has been removed from its queue and the broker has
    # created the history record.
    EXPIRED = 4
    DROPPED = 5  #: dropped by a full queue
    PURGED = 6
    DELETED = 7
    WITHDRAWN = 8  #: the task was revoked
    QUEUE_DELETED = 9
    MERGED = 10  #: merged into another call by deduplication, or as a unique task


REMOVED: Final = int(Ending.EXPIRED)
"""The lowest `Ending` that means that the message has already been removed from its queue."""

DEAD_LETTER: Final = "dead letter"
"""The `Ending` detail for a message that was dead-lettered to other queues."""

_REMOVAL_REASONS: Final[Mapping[int, str]] = {
    Ending.EXPIRED: "expired",
    Ending.DROPPED: "dropped by a full queue",
    Ending.PURGED: "purged",
    Ending.DELETED: "deleted",
    Ending.WITHDRAWN: "revoked",
    Ending.QUEUE_DELETED: "deleted with its queue",
}


def removal_reason(ending: int, detail: str) -> str:
    """Return a human-readable reason for the removal of a message.

    `detail` names who removed it, if known. For a merged call, it is the id of the task that runs
    instead.
    """
    if ending == Ending.MERGED:
        return f"merged into {detail}"
    why = "superseded" if detail == SUPERSEDED else _REMOVAL_REASONS.get(ending, "removed")
    if detail == DEAD_LETTER:
        return f"{why}, and kept as a dead letter"
    return f"{why} by {detail}" if detail else why


ENDS_TASKS: Final = "x-ends-tasks"
"""Consumer argument by which a Celery worker declares that it can finalize tasks (`Ending`)."""

ENDS_TASKS_LOGGED: Final = "ends-tasks"
"""The name of `ENDS_TASKS` in the log.

Logs of earlier releases contain `ENDS_TASKS` itself, which must have no effect when they replay.
"""

ENDS_REMOVED: Final = "x-ends-removed-tasks"
"""Consumer argument by which a worker declares that it can also finalize removed tasks.

It has no effect before `EndsBegin`, so nodes of every release can copy it into the log unchanged.
"""

BEAT_DUE: Final = "beat_due"
"""Header with a periodic task's due time in ISO 8601, available as `self.request.beat_due`."""

BEAT_REQUESTED: Final = "beat_requested"
"""Header that marks a manual run of a periodic task, whose result a caller may be waiting for."""

WORKER: Final = "x-worker"
"""Consumer argument with the name of the worker, such as w1@web1."""

WORKER_LOGGED: Final = "worker-host-pid"
"""The name of `WORKER` in the log, where its value also includes the worker's host and pid."""


class SettleMessages(ClientOperation, frozen=True, tag=7):
    """Settle messages from one queue with an `Outcome`. Confirmed."""

    shard: int
    queue: int
    outcome: int
    ids: Ids
    ends: tuple[bytes, ...] = ()  #: an encoded `TaskEnd` or b"" for each id
    may_wait: bool = False  #: nothing in the client waits for the confirmation


class Settle(ClientCommand, frozen=True, tag=14):
    """Settle messages from one queue, ignoring any that are not in flight to this session."""

    queue: int
    outcome: int
    ids: tuple[int, ...]
    ends: tuple[bytes, ...] = ()  #: as in `SettleMessages`
    may_wait: bool = False  #: as in `SettleMessages`; it has no effect on the state


ATTACH_INCOMPLETE: Final = "incomplete"
"""Reply to an `AttachSession` if only some messages were resent. A `Resync` follows."""


class AttachSession(ClientOperation, frozen=True, tag=8):
    """Report the client's in-flight deliveries to a shard after a `Resync` or resume. Confirmed.

    The shard leader resends any other messages that are in flight to the session. It also sends
    `Cancelled` for each listed consumer that no longer exists.
    """

    shard: int
    held: Pairs  #: (queue id, message id)
    consumers: Ids = ()  #: consumers on this shard, except those being canceled


class Attach(ClientCommand, frozen=True, tag=15):
    """Reconcile the client's deliveries and consumers with this shard.

    Unlisted deliveries are resent, as is the cancellation of any listed consumer that no longer
    exists.
    """

    held: tuple[tuple[int, int], ...]  #: (queue, message id)
    consumers: tuple[int, ...] = ()


# --- waiting messages ---------------------------------------------------------------------

# A waiting message is ready, scheduled or parked. Ids of other messages are ignored.


class PurgeQueue(ClientOperation, frozen=True, tag=16):
    """Remove a queue's ready and scheduled messages. Reply: the number removed."""

    name: str


class Purge(ClientCommand, frozen=True, tag=17):
    """Remove a queue's ready and scheduled messages. Returns the number removed.

    In-flight messages are not affected.
    """

    queue: int
    by: str = ""  #: who requested the purge, recorded in the tasks' final state


class RemoveMessages(ClientOperation, frozen=True, tag=20):
    """Remove ready, scheduled or parked messages from a queue. Reply: the number removed."""

    queue: str
    ids: Ids


class Remove(ClientCommand, frozen=True, tag=20):
    """Remove waiting messages from a queue. Returns the number removed."""

    queue: int
    ids: tuple[int, ...]
    by: str = ""  #: as in `Purge`


class WakeMessages(ClientOperation, frozen=True, tag=21):
    """Make scheduled or parked messages ready. Reply: the number of messages affected."""

    queue: str
    ids: Ids


class Wake(ClientCommand, frozen=True, tag=21):
    """Make scheduled or parked messages ready at their original positions. Returns the count."""

    queue: int
    ids: tuple[int, ...]


class MoveMessages(ClientOperation, frozen=True, tag=22):
    """Republish waiting messages and remove them from their queue. Reply: the number moved.

    An unroutable message returns to its original position.
    """

    queue: str
    ids: Ids
    exchange: str
    routing_key: str | None = None  #: None: keep each message's routing key


class Move(ClientCommand, frozen=True, tag=22):
    """Republish a queue's waiting messages to an exchange. Returns the number moved."""

    queue: int
    ids: tuple[int, ...]
    exchange: str
    routing_key: str | None  #: None: keep each message's routing key


class RevokeTasks(ClientOperation, frozen=True, tag=23):
    """Remove messages by task key from all replicated queues. Reply: (removed, marked).

    In-flight messages are marked instead, and are dropped if they are requeued.
    """

    keys: Ids  #: see `task_key`


class Revoke(ClientCommand, frozen=True, tag=23):
    """Remove messages by task key from this shard's queues. Returns (removed, marked).

    Waiting messages are removed. In-flight messages are marked, and are dropped if they are
    requeued.
    """

    keys: tuple[int, ...]  #: see `protocol.task_key`
    vhost: str | None = None  #: restrict to this virtual host; None: all
    by: str = ""  #: as in `Purge`


class DismissTasks(ClientOperation, frozen=True, tag=175):
    """Remove waiting messages by task key, without finalizing them. Reply: the number removed."""

    keys: Ids  #: see `task_key`


class Dismiss(ClientCommand, frozen=True, tag=175):
    """Remove waiting messages by task key, without finalizing them. Returns the number removed.

    This includes tasks that were lost or removed, and are waiting to be finalized, and the calls
    that were merged into the listed tasks.
    """

    keys: tuple[int, ...]  #: see `protocol.task_key`
    vhost: str


class Browse(ClientOperation, frozen=True, tag=26):
    """Browse a page of a queue's messages. Reply: a `PageView`."""

    queue: str
    state: str = "ready"
    after: tuple[int, ...] | None = None  #: `next` from the previous page
    limit: int = 100  #: maximum number of messages on the page
    task: str = ""  #: only Celery messages with this task name
    task_id: str = ""  #: only the Celery message with this id
    older_ms: int = 0  #: only messages that are at least this old
    ids: Ids = ()  #: only these messages, regardless of their state
    preview: int = 200  #: number of body characters to include
    key: str = ""  #: only messages with this fairness key
    brief: bool = False
    """Leave out the fields that counting does not need, unless the message was dead-lettered."""
    whole: bool = False
    """Reply with a `PayloadPage` of the messages in `ids`. Nodes before 0.6.0 ignore it."""
    lost: bool = False
    """List the lost tasks that wait for a worker to finalize them, which other listings omit,
    oldest first. Nodes before 0.6.0 ignore it.
    """


class FindTasks(ClientOperation, frozen=True, tag=27):
    """Find the messages of the given tasks in all replicated queues of the virtual host.

    Reply: a list of (task id, queue, message id, state). Only messages published with
    `options["key"]` are found.

    With `removed`, the search includes removed messages that are pending finalization. Their state
    is `ENDING`, followed by their `Ending` and its detail.
    """

    task_ids: tuple[str, ...]
    removed: bool = False


ENDING: Final = "ending"


# --- queue lifecycle on its shard ---------------------------------------------------------


class QueueCreate(Command, frozen=True, tag=30):
    """Create a queue on its shard, unless it already exists there."""

    queue: int
    flags: int
    arguments: Arguments | None
    settings: QueueSettings | None = None
    topology: int = 0  #: topology version that the settings come from
    vhost: str = ""
    name: str = ""


class BoundsChange(msgspec.Struct, frozen=True, array_like=True):
    """A queue's `arguments.BOUNDS` before and after a `Configure`."""

    before: Arguments
    after: Arguments


class Configure(Command, frozen=True, tag=36):
    """Change a queue's settings after a policy or an argument has changed.

    `topology` is the topology version that the settings come from. The command is ignored if the
    current settings are newer.
    """

    queue: int
    settings: QueueSettings
    topology: int
    #: ignore the command if this change is outdated or could drop messages; needs `Release.V0_6`
    bounds: BoundsChange | None = None


class Count(ClientCommand, frozen=True, tag=19):
    """Return a queue's (ready, consumers) counts, in order with the session's other operations."""

    queue: int


class Retire(Command, frozen=True, tag=37):
    """Make an unused queue unavailable, so that the metadata shard can then remove it."""

    queue: int


class QueueDrop(ClientCommand, frozen=True, tag=18):
    """Delete a queue's messages and consumers. Session 0 means that the broker requested it."""

    queue: int
    if_unused: bool = False
    if_empty: bool = False
    by: str = ""  #: as in `Purge`


class Transferred(Command, frozen=True, tag=35):
    """Record that dead letters or moved messages reached their queues or were unroutable."""

    done: tuple[int, ...]  #: transfer numbers
    unroutable: tuple[int, ...] = ()


# --- tasks that await finalization: see queues/finalize/ ----------------------------------


class ConsumersSuspend(Command, frozen=True, tag=150):
    """Stop delivering to the consumers of unresponsive sessions until their next `Attach`."""

    sessions: tuple[int, ...]


class EndsBegin(Command, frozen=True, tag=38):
    """Enable finalization of the tasks whose messages are removed from this shard."""


class EndsSort(Command, frozen=True, tag=39):
    """Record a queue's removed tasks in the history, and keep those that a worker must finalize."""

    vhost: str
    name: str
    ids: tuple[int, ...]
    ends: tuple[bytes, ...]  #: an encoded `TaskEnd` or b"" for each id
    awaited: tuple[int, ...]  #: ids of the tasks whose result may be awaited
    message_bytes: int = 0  #: total size of the messages, used to decide when to reclaim space


class EndsWake(Command, frozen=True, tag=28):
    """Deliver deduplicated calls to workers, which check whether the shared result is available."""

    vhost: str
    name: str
    ids: tuple[int, ...]


class EndsForget(Command, frozen=True, tag=29):
    """Discard removed tasks that have been waiting for a worker since before `before_ms`."""

    vhost: str
    name: str
    before_ms: int
    #: if false, lost and revoked tasks that await a worker are discarded too
    has_queue: bool = True


# --- transfers between queues ---------------------------------------------------------------


DEATHS: Final = "x-death"
"""Header or option that lists a message's dead-letter events, in RabbitMQ's format."""
UNROUTABLE_TASKS: Final = "celery.unroutable"
"""The queue that keeps the Celery tasks that matched no binding of their exchange."""

FAILED_TASKS: Final = "celery.failed"
"""Queue in which workers store permanently failed Celery tasks. It has no consumers."""

LOST_TASKS: Final = "celery.lost"
"""Queue in which workers keep the tasks that were lost with their process or worker."""

KEPT_QUEUES: Final = (LOST_TASKS, FAILED_TASKS)

LOST_REASON: Final = "lost"
OVERSIZED_REASON: Final = "oversized"
"""The `x-death` reasons of a lost task, and of a failure that is too large for the task history."""

LOST_OUTCOME: Final = "A lost task may have finished, run partly, or never started."

OPERATOR_QUEUES: Final = frozenset({*KEPT_QUEUES, UNROUTABLE_TASKS})
"""The queues whose tasks run only if an operator redrives them."""


class Reason(StrEnum):
    """Why a message leaves its queue."""

    EXPIRED = "expired"  #: its time to live elapsed
    REJECTED = "rejected"  #: a consumer rejected it without requeuing
    MAXLEN = "maxlen"  #: the queue was full
    DELIVERY_LIMIT = "delivery_limit"  #: it was requeued too many times
    MOVED = "moved"  #: an operator or client moved it

    def __str__(self) -> str:
        return self.value


class Transfer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message that has left its queue and that the shard leader must republish."""

    number: int  #: 1, 2, ... in the order in which messages left queues of this shard
    queue: int  #: source queue
    id: int
    priority: int
    count: int  #: number of deliveries
    reason: Reason
    exchange: str  #: destination; "" is the default exchange
    key: str | None  #: None: keep the message's routing key
    at_ms: int  #: timestamp of the log entry
    # The previous state of a moved message, which is restored if the message is unroutable.
    due_ms: int | None = None
    expires_ms: int | None = None
    parked: Reason | None = None
    # Copied here because the queue may be deleted before the transfer is published.
    vhost: str = ""
    name: str = ""


# --- message states reported by the state machine -----------------------------------------


class MessageState(StrEnum):
    """The state of a message in a queue. A message in several queues has a state in each."""

    READY = "ready"  #: waiting for a consumer
    SCHEDULED = "scheduled"  #: waiting for its due time
    CHECKED_OUT = "checked_out"  #: in flight to a session
    PARKED = "parked"  #: a dead letter with no destination, kept until it is retried or removed
    DEPARTING = "departing"  #: being transferred to another queue

    def __str__(self) -> str:
        return self.value


STATES: Final = tuple(state.value for state in MessageState)


def state_label(state: str) -> str:
    """Return the name under which a message state is displayed."""
    return {"checked_out": "in flight", "parked": "dead"}.get(state, state)


class QueueTally(msgspec.Struct, frozen=True, array_like=True):
    """The number of messages in each state in a queue."""

    ready: int = 0
    scheduled: int = 0
    checked_out: int = 0
    parked: int = 0
    departing: int = 0
    consumers: int = 0
    oldest_id: int = 0  #: id of the oldest ready message; 0: none
    ready_bytes: int | None = None  #: None: not tracked, because the queue has no byte limit
    unended: int = 0  #: tasks pending finalization, which are not counted in any state


class Seen(msgspec.Struct, frozen=True, array_like=True):
    """A read-only view of a message's state in a queue."""

    id: int
    state: MessageState
    priority: int
    count: int = 0  #: number of deliveries
    due_ms: int | None = None  #: when a scheduled message becomes ready
    expires_ms: int | None = None  #: when the message expires, unless it is in flight then
    session: int = 0  #: session to which the message is in flight
    consumer: int = 0  #: consumer in that session; -1: fetched; -2: the task has started
    since: int = 0  #: index of the entry that delivered it, which is its fencing token
    reason: Reason | None = None  #: why it is parked or departing
    revoked: bool = False  #: revoked, and waiting for a consumer to finalize it; see `AWAITED`
    lost: bool = False  #: its worker was lost, and it is waiting for a consumer to finalize it
    calls: int = 1  #: see `MessageView`
    held: bool = False
    call_ids: tuple[int, ...] = ()
    set_aside: str = ""
    revoked_in_flight: bool = False  #: see `MessageView`

    @property
    def cursor(self) -> tuple[int, ...]:
        """The message's sort position within its state. The next page starts after it."""
        match self.state:
            case MessageState.READY:
                return self.priority, self.id
            case MessageState.SCHEDULED:
                return self.due_ms or 0, self.id
            case _:
                return (self.id,)


# --- inspection ---------------------------------------------------------------------------

# Views are plain data, produced by the shard leader, sent to the client as msgpack and shown as
# JSON. Timestamps are Unix time in ms. Past timestamps come from log entries and are accurate to
# about a second.
#
# - `Browse` queries the queue's shard and returns a `PageView`.
# - `FindTasks` queries every queue shard for the (task key, queue, id, state) of each message.


BROWSE: Final = "browse"
FIND: Final = "find"
COUNT: Final = "count"
"""The names under which `BrowseQuestion`, `FindQuestion` and `CountQuestion` queries are sent."""

LIMIT_MAX: Final = 1000
"""Maximum number of messages on a page."""

SCANNED_MAX: Final = 1000
"""Maximum number of messages scanned for one page, including messages that are filtered out."""

PREVIEW_MAX: Final = 65_536
"""Maximum number of characters in a body preview."""

SELECTED_MAX: Final = 10_000
"""Maximum number of messages that one operation removes, wakes or moves."""

TASKS_MAX: Final = 64
"""Maximum number of tasks that one operation searches for."""

REVOKED_MAX: Final = 1000
"""Maximum number of tasks that one operation revokes."""


class Holder(msgspec.Struct, frozen=True, kw_only=True):
    """The session to which a message is in flight."""

    session: int
    consumer: int  #: -1: the message was fetched
    node: str = ""  #: node that serves the session; "" if the session has just closed
    host: str = ""  #: as reported by the client
    pid: str = ""
    since_ms: int = 0  #: Unix time of the delivery


class Moment(msgspec.Struct, frozen=True, kw_only=True):
    """An event in a message's timeline."""

    what: str  #: published, scheduled, due, delivered, died, checked_out, parked, ready, departing
    at_ms: int | None = None  #: Unix time; None: unknown
    text: str = ""  #: human-readable description
    is_now: bool = False  #: this is the current state, and `at_ms` is the time of the query


class MessageView(msgspec.Struct, frozen=True, kw_only=True):
    """A message in a queue."""

    queue: str
    id: int
    state: str  #: ready, scheduled, checked_out, parked, departing
    priority: int
    deliveries: int  #: number of deliveries so far
    published_ms: int
    age_ms: int
    exchange: str
    routing_key: str
    bytes: int  #: payload size
    due_ms: int | None = None  #: set for scheduled messages
    expires_ms: int | None = None
    holder: Holder | None = None  #: set for in-flight messages
    token: int = 0  #: fencing token of an in-flight message
    reason: str = ""  #: why it is parked or departing
    revoked: bool = False  #: the task was revoked; the next worker finalizes it for its group
    task: str = ""  #: Celery task name; "" if the message is not a task
    task_id: str = ""
    headers: dict[str, Any] = {}  #: long values are truncated
    properties: dict[str, Any] = {}
    body: str = ""  #: start of the body; bytes that are not valid text appear as \\xNN
    body_bytes: int = 0
    deaths: list[dict[str, Any]] = []  #: RabbitMQ's x-death list, newest first
    timeline: list[Moment] = []  #: oldest first; the last event is the current state
    running: bool = False  #: a worker is running the task, which will not be redelivered
    lost: bool = False  #: the worker was lost; the next worker finalizes the task
    calls: int = 1  #: waiting calls of this unique task; only the newest call will run
    held: bool = False
    """Set aside, or a unique task that waits for its previous run; `due_ms` is a placeholder."""
    call_ids: tuple[int, ...] = ()  #: message IDs of up to 100 of several `calls`, newest first
    newest_arguments: str = ""  #: with several `calls`: the arguments that the run will have
    set_aside: str = ""  #: "", paused, resuming, routing, unregistered or arguments
    key: str = ""  #: fairness key, from the `x-key` header
    revoked_in_flight: bool = False  #: revoked after delivery; only a started task continues
    moved: bool = False  #: an operator moved it to this queue
    paused_in_flight: bool = False  #: its task name is paused; a resumable task stops

    @property
    def held_text(self) -> str:
        """What a held task is waiting for, as a phrase that can follow "the task is"."""
        return WAIT_TEXTS.get(self.set_aside, HELD_TEXT)


class PageView(msgspec.Struct, frozen=True, kw_only=True):
    """A page of a queue's messages, with a cursor for the next page.

    An empty page can still have a next page, if the filter excluded every message that was scanned.
    `next` is a position in the queue's order, so a message that stays in the queue appears exactly
    once.
    """

    messages: list[MessageView]
    next: tuple[int, ...] | None = None  #: None: last page
    looked: int = 0  #: number of messages scanned, including those that were filtered out


class PayloadPage(msgspec.Struct, frozen=True, kw_only=True):
    """The whole messages among the first `looked` IDs of a `Browse`."""

    payloads: list[tuple[int, bytes]]  #: (message ID, payload)
    looked: int


class BrowseQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The query that `Browse` sends to the queue's shard."""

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
    key: str = ""
    brief: bool = False
    whole: bool = False
    lost: bool = False


class CountQuestion(msgspec.Struct, frozen=True, array_like=True):
    """A query for a queue's number of ready messages and consumers."""

    queue: int
    name: str


class FindQuestion(msgspec.Struct, frozen=True, array_like=True):
    """A query for the messages on a shard that have one of these task keys."""

    keys: tuple[int, ...]
    removed_in: str | None = None  #: virtual host whose removed tasks to include; see `FindTasks`


_ConsumerOperation = Consume | CreditConsumer | Cancel | SettleMessages | AttachSession
_SelectionOperation = PurgeQueue | RemoveMessages | WakeMessages | MoveMessages | Browse
_TaskOperation = RevokeTasks | DismissTasks | FindTasks
_MessageOperation = Publish | FetchMessage | _SelectionOperation | _TaskOperation
QueueOperation = _ConsumerOperation | _MessageOperation
_ConsumerCommand = Subscribe | Credit | Unsubscribe | Fetch | Settle | Attach
_SelectionCommand = Purge | Remove | Wake | Move | Revoke | Dismiss
_QueueCommand = QueueCreate | Configure | Count | Retire | QueueDrop | Transferred
_EndsCommand = EndsBegin | EndsSort | EndsWake | EndsForget
MessageCommand = (
    Enqueue | _ConsumerCommand | _SelectionCommand | _QueueCommand | _EndsCommand | ConsumersSuspend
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
"""Maps each queue or consumer operation to its command, which identifies the queue by id."""
