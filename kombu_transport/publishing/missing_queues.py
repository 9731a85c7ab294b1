"""Recovery when a task's queue has been deleted, for example by an operator or a policy.

Publishing a task to a queue that no longer exists raises `QueueMissing`. Kombu then retries, which
redeclares the queue and republishes the task.

Kombu declares each queue only once per connection, so its declaration cache is cleared first. If
the second attempt is also unroutable, the application evidently does not declare that queue, and
the error is permanent.
"""

from typing import Any

from amqp import exceptions as amqp

from broker.errors import Code, NoRoute
from kombu_transport.errors import translate_error

TRACKED_TASKS_MAX = 1000
"""Maximum number of unroutable tasks to remember. Most are republished immediately."""


class QueueMissing(amqp.RecoverableChannelError):
    """A task's queue does not exist. The caller should redeclare it and republish the task."""

    code = Code.NO_ROUTE


def needs_queue(exchange: str, options: dict[str, Any] | None) -> bool:
    """Return whether a message is a task sent directly to a queue, and so must be routable."""
    return not exchange and options is not None and "key" in options


class MissingQueues:
    """Tracks the tasks that could not be routed when they were last published on a channel."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._tasks: set[int] = set()  #: task keys; see `broker.protocol.task_key`

    def __bool__(self) -> bool:
        return bool(self._tasks)

    def error(self, refusal: NoRoute, task: int) -> Exception:
        """Return the error to raise for an unroutable task.

        The first failure returns `QueueMissing`, and the second returns a permanent error.
        """
        self._connection.clear_declaration_cache()
        if task in self._tasks:
            self._tasks.remove(task)
            return translate_error(refusal)
        if len(self._tasks) >= TRACKED_TASKS_MAX:
            self._tasks.clear()
        self._tasks.add(task)
        return QueueMissing(refusal.text, reply_code=refusal.code)

    def mark_routed(self, task: int) -> None:
        """Forget a task that has now been routed successfully."""
        self._tasks.discard(task)
