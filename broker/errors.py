"""Every error that a caller of RaftMQ can meet, with its code.

RaftMQError
  ConfigError              a setting is wrong; names it
  StateDiffers             a node's own state is not that of the others: it stops ...
  StateDiffered            ... and is not started again
  FormatTooNew             a checkpoint or an entry was written by a later version
  Refused                  the broker says no: nothing was done (AMQP's codes)
    AccessRefused 403 · NotFound 404 · ResourceLocked 405 · PreconditionFailed 406
    ContentTooLarge 311 · NoRoute 312 · MalformedFrame 501 · InvalidArgument 502
    CommandInvalid 503 · ResourceExhausted 506 · NotAllowed 530 · NotImplementedByBroker 540
    InternalError 541
    StorageFull            a `ResourceExhausted`: a node is short of disk space or memory
  Unavailable              the world failed: nothing is known, or nothing was sent
    ConnectFailed          no node could be reached
    DeadlineExceeded       sent, but not confirmed in time: it may be done or not
    SessionExpired 320     the broker gave this session up; its deliveries are elsewhere
    ClientClosed           the client was closed meanwhile
    CacheUnavailable       nobody can say for certain what stands under a key of a cache
  LockError                about a lock; `name` and `domain` say which
    LockTimeout            it was not granted within the wait; nothing of it is left
    Deadlock               to wait would never end; `cycle` says who waits for whom
    LockLost               it was held, and is not, or perhaps not: stop what it protects
    NotHolder              the caller does not hold it
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum


class Code(IntEnum):
    """Numbers of refusals on the wire; AMQP's where AMQP has one."""

    CONTENT_TOO_LARGE = 311
    NO_ROUTE = 312
    SESSION_EXPIRED = 320
    ACCESS_REFUSED = 403
    NOT_FOUND = 404
    RESOURCE_LOCKED = 405
    PRECONDITION_FAILED = 406
    MALFORMED_FRAME = 501
    INVALID_ARGUMENT = 502
    COMMAND_INVALID = 503
    RESOURCE_EXHAUSTED = 506
    NOT_ALLOWED = 530
    NOT_IMPLEMENTED = 540
    INTERNAL_ERROR = 541


NO_SPACE_FOR = "has no room for new"
"""Follows "node NAME" in a rejection for lack of disk space or memory. The code is the same as for
other limits, so clients recognize `StorageFull` by these words."""
NO_ROOM = "no room for new messages"
"""What clients of earlier releases search for in such a rejection."""


class RaftMQError(Exception):
    """The root of all errors of this package."""


class ConfigError(RaftMQError):
    """A setting is wrong; the message names it and says what to do."""


class StateDiffers(RaftMQError):
    """A majority of a shard's replicas has another state than this node, which must stop.

    seen: who has which hash, as text.
    """

    def __init__(self, node: str, shard: int, index: int, seen: str) -> None:
        super().__init__(
            f"the state of shard {shard} on node {node} after entry {index} differs from the "
            f"other replicas ({seen}). The other nodes continue. Do not start this node again: "
            "keep its directory for inspection, remove the node from the cluster and add one "
            "under a new name, with an empty directory"
        )
        self.shard = shard
        self.index = index


class StateDiffered(RaftMQError):
    """The directory is that of a node which `StateDiffers` has stopped."""


class FormatTooNew(RaftMQError):
    """A checkpoint or an entry was written by a later version; nothing was changed."""


class Refused(RaftMQError):
    """The broker refused an operation, which changed nothing. `code` is a `Code`."""

    code: int = Code.INTERNAL_ERROR

    def __init__(self, text: str, code: int | None = None) -> None:
        super().__init__(text)
        self.text = text
        if code is not None:
            self.code = code


class AccessRefused(Refused):
    code = Code.ACCESS_REFUSED


class NotFound(Refused):
    code = Code.NOT_FOUND


class ResourceLocked(Refused):
    code = Code.RESOURCE_LOCKED


class PreconditionFailed(Refused):
    code = Code.PRECONDITION_FAILED


class ContentTooLarge(Refused):
    code = Code.CONTENT_TOO_LARGE


class NoRoute(Refused):
    code = Code.NO_ROUTE


class MalformedFrame(Refused):
    code = Code.MALFORMED_FRAME


class InvalidArgument(Refused):
    code = Code.INVALID_ARGUMENT


class CommandInvalid(Refused):
    code = Code.COMMAND_INVALID


class ResourceExhausted(Refused):
    code = Code.RESOURCE_EXHAUSTED


class StorageFull(ResourceExhausted):
    """A node is short of disk space or memory. Nothing was stored."""


class NotAllowed(Refused):
    code = Code.NOT_ALLOWED


class NotImplementedByBroker(Refused):
    code = Code.NOT_IMPLEMENTED


class InternalError(Refused):
    code = Code.INTERNAL_ERROR


class Unavailable(RaftMQError):
    """The operation has no known outcome, because something between us failed."""


class ConnectFailed(Unavailable):
    """No node of the cluster could be reached, or none answered."""


class DeadlineExceeded(Unavailable):
    """There was no answer by the deadline; the operation may have been done or not."""


class SessionExpired(Unavailable):
    """The broker gave the session up after its grace; open a new one."""

    code: int = Code.SESSION_EXPIRED


class ClientClosed(Unavailable):
    """The client was closed before the operation ended."""


class CacheUnavailable(Unavailable):
    """What stands under a key of a cache could not be said for certain in time."""


class LockError(RaftMQError):
    """Something about a lock."""

    def __init__(self, text: str, *, name: str = "", domain: str = "") -> None:
        super().__init__(text)
        self.name = name
        self.domain = domain


class LockTimeout(LockError):
    """The lock was not granted within the wait, and nothing is waited for. Nothing is held, but
    what was to be upgraded or downgraded is held as before."""


class Deadlock(LockError):
    """This wait would never have ended, and was given up. What is held is held still.

    cycle: (session, agent, domain, name, mode, token) each: that owner waits for that lock in that
    mode, and holds what the one before it waits for, with that token (0: it waits before it).
    """

    def __init__(
        self,
        text: str,
        *,
        name: str = "",
        domain: str = "",
        cycle: Sequence[tuple[int, int, str, str, int, int]] = (),
    ) -> None:
        super().__init__(text, name=name, domain=domain)
        self.cycle = list(cycle)


class LockLost(LockError):
    """The lock is lost, or nothing has been heard of it for longer than its lease lasts.

    token: the one it was held with. Somebody else may hold a higher one by now.
    """

    def __init__(self, text: str, *, name: str = "", domain: str = "", token: int = 0) -> None:
        super().__init__(text, name=name, domain=domain)
        self.token = token


class NotHolder(LockError):
    """The caller does not hold the lock; see `owner` of `Client.lock`. The text says who does."""


_BY_CODE: dict[int, type[Refused]] = {int(kind.code): kind for kind in Refused.__subclasses__()}


def is_storage_full(code: int, text: str) -> bool:
    return code == Code.RESOURCE_EXHAUSTED and text.split(" ", 2)[-1].startswith(NO_SPACE_FOR)


def refusal(code: int, text: str) -> Refused:
    """The typed error for a refusal's code; an unknown code is a plain `Refused`."""
    kind = StorageFull if is_storage_full(code, text) else _BY_CODE.get(code)
    return kind(text) if kind is not None else Refused(text, code)
