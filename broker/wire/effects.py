"""Effects: the actions that a state machine requests from its node after applying a command.

Every replica computes the same effects, but only the shard leader carries out those addressed to a
session. Every node handles the topology effects (`SessionMoved`, `SessionGone`, `QueueGone`,
`TopologyChanged`) to keep its local state current.

Effects are structs because nearly every command creates one, and a struct is several times cheaper
to create and to read than a named tuple.
"""

from typing import Any

import msgspec

from broker.wire.locks import Cycle


class _Effect(msgspec.Struct, frozen=True, array_like=True, gc=False):
    pass


class Deliver(_Effect, frozen=True):
    """Send an in-flight message to its consumer. The body is read from the log by `id`."""

    session: int
    consumer: int
    queue: int
    id: int  #: message id: (index, offset) of the command that contains the message
    count: int  #: number of deliveries, including this delivery; > 1 is a redelivery
    #: fencing token, which increases with every delivery in the shard; a resource that checks it
    #: can reject a consumer whose message has since been redelivered
    token: int = 0
    ending: int = 0  #: an `Ending` if the task must be finalized instead of run
    detail: str = ""  #: additional detail for `ending`; see `removal_reason`


class MessageFetched(_Effect, frozen=True):
    """Respond to a `Fetch` that found a message."""

    session: int
    seq: int
    queue: int
    id: int
    count: int  #: see `Deliver.count`
    ready: int  #: number of messages still ready
    token: int = 0  #: see `Deliver.token`


class Confirm(_Effect, frozen=True):
    """Confirm an operation that has no result."""

    session: int
    seq: int


class Reply(_Effect, frozen=True):
    """Return an operation's result as plain data (None, numbers, strings, tuples)."""

    session: int
    seq: int
    value: Any


class Refuse(_Effect, frozen=True):
    """Reject an operation with an AMQP error code. The state is unchanged."""

    session: int
    seq: int
    code: int  #: 403, 404, 405, 406, ...
    text: str


class Misrouted(_Effect, frozen=True):
    """Reroute a command whose queue does not exist on this shard."""

    session: int
    seq: int


class ConsumerEnded(_Effect, frozen=True):
    """A consumer was canceled because its queue was deleted."""

    session: int
    consumer: int


class QueueUnused(_Effect, frozen=True):
    """Delete an auto-delete queue, because its last consumer is gone."""

    queue: int


class TransferStarted(_Effect, frozen=True):
    """A message must be published to other queues; see `QueueStateView.pending_transfers`."""

    number: int


class QueueExpired(_Effect, frozen=True):
    """Delete a queue that has been idle for its expiry time, provided that it is still idle."""

    queue: int


class Retired(_Effect, frozen=True):
    """Delete a queue that has been retired and can no longer be used."""

    queue: int


class ValueStored(_Effect, frozen=True):
    """Notify the sessions that watch a key of its new value."""

    key: bytes
    id: int  #: id of the command that contains the value
    number: int | None  #: a counter's value; None: a regular value, read from the log by `id`


class LockNotification(_Effect, frozen=True):
    """Notify a client that its wait for a lock ended or that it lost a lock."""

    session: int
    request: int  #: seq of the acquire or convert operation
    outcome: int  #: a `LockOutcome`: GRANTED, TIMEOUT, DEADLOCK, LOST or BROKEN
    token: int  #: token of the granted or lost lock; 0: a wait ended without a grant
    cycle: Cycle | None  #: set for DEADLOCK


class SessionMoved(_Effect, frozen=True):
    """A session was opened (epoch 1) or resumed at a node, by the client on `link`."""

    session: int
    node: str
    boot: int
    link: int
    epoch: int
    token: bytes


class SessionRefused(_Effect, frozen=True):
    """A session could not be resumed because it is closed or the token is invalid."""

    session: int
    node: str
    boot: int
    link: int
    code: int
    text: str


class SessionGone(_Effect, frozen=True):
    """A session was closed or expired."""

    session: int
    reason: str


class QueueGone(_Effect, frozen=True):
    """A queue was removed from the topology."""

    queue: int
    shard: int


class TopologyChanged(_Effect, frozen=True):
    """The topology changed, so routes may have changed."""


class AccessChanged(_Effect, frozen=True):
    """The users or the authentication requirement changed."""


_Answer = Confirm | Reply | Refuse | Misrouted
_MessageEffect = Deliver | MessageFetched | TransferStarted | ConsumerEnded
_QueueEffect = QueueUnused | QueueExpired | Retired
_ServiceEffect = ValueStored | LockNotification
_SessionEffect = SessionMoved | SessionRefused | SessionGone
_MetadataEffect = _SessionEffect | QueueGone | TopologyChanged | AccessChanged
Effect = _Answer | _MessageEffect | _QueueEffect | _ServiceEffect | _MetadataEffect
