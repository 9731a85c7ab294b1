"""Handles tasks whose queue is gone, for example deleted by an operator or expired by a policy.

    Celery publishes a task to a queue by name --no queue takes it--> `QueueMissing`
      --Kombu's retry--> the queue is declared again, the task published again

Kombu declares a queue once for each connection, so it must first forget which queues it has
declared. If no queue takes the task at the second attempt either, the program does not declare that
queue, and the error is final.
"""

from __future__ import annotations

from typing import Any

from amqp import exceptions as amqp

from broker.errors import Code, NoRoute
from kombu_transport.errors import translated

KEPT_MAX = 1000
"""Most tasks that are remembered as having no queue. Most are published again at once."""


class QueueMissing(amqp.RecoverableChannelError):
    """The queue of a task is gone. Declare it, and publish the task again."""

    code = Code.NO_ROUTE


def needs_queue(exchange: str, options: dict[str, Any] | None) -> bool:
    """Whether a message is a task for a queue by name. It would be lost if no queue takes it."""
    return not exchange and options is not None and "key" in options


class MissingQueues:
    """Remembers the tasks of one channel that no queue took."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._tasks: set[int] = set()  #: keys, see `broker.protocol.task_key`

    def __bool__(self) -> bool:
        return bool(self._tasks)

    def error(self, refusal: NoRoute, task: int) -> Exception:
        """Return the error for a task that no queue took: `QueueMissing` the first time, a final
        one the second time."""
        self._connection.forget_declared()
        if task in self._tasks:
            self._tasks.remove(task)
            return translated(refusal)
        if len(self._tasks) >= KEPT_MAX:
            self._tasks.clear()
        self._tasks.add(task)
        return QueueMissing(refusal.text, reply_code=refusal.code)

    def found(self, task: int) -> None:
        """Forget the task, because a queue took it."""
        self._tasks.discard(task)
