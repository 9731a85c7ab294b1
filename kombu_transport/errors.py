"""Translates the broker's errors into those that Kombu and Celery know.

    broker.errors                       raised by the transport
    Refused, with its code              an AMQP channel error; the channel stays usable
    Unavailable and its subclasses      an AMQP recoverable connection error
    any other                           the same error

After a recoverable connection error, Kombu repeats the operation on a new connection. After most
channel errors it does not. So the kind of error decides whether a message is published again. A
timeout is a recoverable connection error too, and never a `socket.timeout`, which means "nothing to
receive" here.
"""

from __future__ import annotations

from amqp import exceptions as amqp
from kombu.exceptions import EncodeError, OperationalError

import kombu_transport.require_broker  # noqa: F401
from broker.errors import Code, RaftMQError, Refused, Unavailable, is_storage_full


class BrokerRefused(amqp.IrrecoverableChannelError):
    """A refusal for which AMQP has no channel error; `code` is a `broker.errors.Code`."""

    def __init__(self, text: str, code: int) -> None:
        super().__init__(text, reply_code=code)
        self.code = code

    def __reduce__(self) -> tuple[type[BrokerRefused], tuple[str, int]]:
        """Worker pools pickle a task's exception to pass it to another process."""
        return type(self), (self.reply_text, self.code)


class ResourceExhausted(amqp.RecoverableChannelError):
    """A limit of the broker is reached. Nothing was done; a later try may succeed."""

    code = Code.RESOURCE_EXHAUSTED


class LimitReached(ResourceExhausted):
    """Such a limit that may pass within moments, so Kombu repeats the operation."""


class StorageFull(ResourceExhausted, OperationalError):
    """A node is short of disk space or memory, and the message was not stored.

    Kombu does not repeat the publish, because a backlog does not drain within its retry policy.
    """


class BrokerUnavailable(amqp.RecoverableConnectionError):
    """The session has ended, or the broker did not answer in time. `__cause__` has the details."""


class PublishFailed(amqp.RecoverableConnectionError):
    """A message published without waiting was not confirmed; it may be lost."""


class Unsendable(EncodeError, TypeError):
    """A header or a property is not plain data, or is nested too deeply. Nothing was sent."""


class ResultsUnavailable(ConnectionError):
    """A result could not be stored or read, because no node could be reached or answered in time.
    It may have been stored. `__cause__` has the details."""


_REFUSALS: dict[int, type[amqp.ChannelError]] = {
    Code.CONTENT_TOO_LARGE: amqp.ContentTooLarge,
    Code.ACCESS_REFUSED: amqp.AccessRefused,
    Code.NOT_FOUND: amqp.NotFound,
    Code.RESOURCE_LOCKED: amqp.ResourceLocked,
    Code.PRECONDITION_FAILED: amqp.PreconditionFailed,
    Code.RESOURCE_EXHAUSTED: LimitReached,
}


_NAMED = frozenset(
    {Code.ACCESS_REFUSED, Code.NOT_FOUND, Code.RESOURCE_LOCKED, Code.PRECONDITION_FAILED}
)
"""Refusals whose text begins with the code's name, as with RabbitMQ: programs look for it there."""


def translated(error: RaftMQError) -> Exception:
    """Return the exception that the caller must raise `from error`."""
    if isinstance(error, Refused):
        refused: Exception = refusal(error.text, error.code)
        return refused
    if isinstance(error, Unavailable):
        return BrokerUnavailable(str(error) or type(error).__name__)
    return error


def refusal(text: str, code: int) -> amqp.ChannelError:
    """Return the channel error for the code of a refusal."""
    if code in _NAMED:
        text = f"{Code(code).name} - {text}"
    kind = StorageFull if is_storage_full(code, text) else _REFUSALS.get(code)
    return kind(text, reply_code=code) if kind is not None else BrokerRefused(text, code)
