"""Effects: what a shard's state machine asks of its node after a command.

Every replica computes the same effects. Those that address a session are carried out by the shard's
leader alone. Those of the topology (`SessionMoved`, `SessionGone`, `QueueGone`, `TopologyChanged`)
matter to every node, which keeps its own data up to date with them.

Effects are named tuples, because one is made for nearly every command and nothing else costs as
little.
"""

from __future__ import annotations

from typing import Any, NamedTuple, TypeAlias

from broker.wire.locks import Cycle


class Deliver(NamedTuple):
    """Send a checked-out message to its consumer. The body is in the log, under `id`."""

    session: int
    consumer: int
    queue: int
    id: int  #: of the message: (index, offset) of the command that carried it
    #: how often it has been delivered, this time included; > 1 is a redelivery
    count: int  # type: ignore[assignment]  # hides tuple.count, which nobody misses here
    #: a fencing token, which grows with every delivery of the shard: a resource guarded with it
    #: refuses a consumer whose message has been delivered to another one since
    token: int = 0
    ending: int = 0  #: nobody is to work on the message: an `Ending`
    detail: str = ""  #: of the ending, see `why_ended`


class MessageFetched(NamedTuple):
    """The answer to a `Fetch` that found a message."""

    session: int
    seq: int
    queue: int
    id: int
    count: int  # type: ignore[assignment]  # as above
    ready: int  #: messages that are still ready
    token: int = 0  #: as above


class Confirm(NamedTuple):
    """The operation is done and has no other answer."""

    session: int
    seq: int


class Reply(NamedTuple):
    """The operation is done; `value` is plain data (None, numbers, strings, tuples)."""

    session: int
    seq: int
    value: Any


class Refuse(NamedTuple):
    """The operation is refused with an AMQP code; nothing has changed."""

    session: int
    seq: int
    code: int  #: 403, 404, 405, 406, ...
    text: str


class Misrouted(NamedTuple):
    """A command for a queue this shard does not know (any more): route it again."""

    session: int
    seq: int


class ConsumerEnded(NamedTuple):
    """A consumer ended because its queue went away."""

    session: int
    consumer: int


class QueueUnused(NamedTuple):
    """The last consumer of an auto-delete queue has gone: delete the queue."""

    queue: int


class TransferBegun(NamedTuple):
    """A message has to be published elsewhere: see `QueueMachine.pending_transfers`."""

    number: int


class QueueExpired(NamedTuple):
    """The queue has been unused for as long as it may be: delete it, if that is still so."""

    queue: int


class Retired(NamedTuple):
    """Nobody can use the queue any more: delete it."""

    queue: int


class ValueStored(NamedTuple):
    """A key has a new value: tell the sessions that watch it."""

    key: bytes
    id: int  #: of the command that carried it
    number: int | None  #: the number of a counter; None: a value, in the log under `id`


class LockTold(NamedTuple):
    """Tell a client that a wait or a lock has ended, or that a lock was granted after a wait."""

    session: int
    request: int  #: the seq of the acquire or the conversion
    outcome: int  #: a `LockOutcome`: GRANTED, TIMEOUT, DEADLOCK, LOST or BROKEN
    token: int  #: of the grant, or of the hold that ended; 0: a wait has ended
    cycle: Cycle | None  #: of a DEADLOCK


class SessionMoved(NamedTuple):
    """A session was opened (epoch 1) or resumed at a node, by the client on `link`."""

    session: int
    node: str
    boot: int
    link: int
    epoch: int
    token: bytes


class SessionRefused(NamedTuple):
    """A session could not be resumed: it is over, or the token is wrong."""

    session: int
    node: str
    boot: int
    link: int
    code: int
    text: str


class SessionGone(NamedTuple):
    """A session has ended."""

    session: int
    reason: str


class QueueGone(NamedTuple):
    """A queue left the topology."""

    queue: int
    shard: int


class TopologyChanged(NamedTuple):
    """Routes may be different from now on."""


class AccessChanged(NamedTuple):
    """The users, or whether clients must log in, are different from now on."""


_Answer: TypeAlias = Confirm | Reply | Refuse | Misrouted
_MessageEffect: TypeAlias = Deliver | MessageFetched | TransferBegun | ConsumerEnded
_QueueEffect: TypeAlias = QueueUnused | QueueExpired | Retired
_ServiceEffect: TypeAlias = ValueStored | LockTold
_SessionEffect: TypeAlias = SessionMoved | SessionRefused | SessionGone
_MetadataEffect: TypeAlias = _SessionEffect | QueueGone | TopologyChanged | AccessChanged
Effect: TypeAlias = _Answer | _MessageEffect | _QueueEffect | _ServiceEffect | _MetadataEffect
