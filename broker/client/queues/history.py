"""The `Client` method for reading the queue history."""

import msgspec

from broker.client.session.checks import check_name
from broker.client.session.session import Session
from broker.wire.queue_history import QueueHistory, ReadQueueHistory


class QueueHistoryCalls(Session):
    """`Client` mixin for the depth, age and rates of queues over the last week."""

    def queue_history(
        self,
        queue: str | None,
        since_ms: int,
        *,
        step_ms: int,
        until_ms: int = 0,
        timeout: float | None = None,
    ) -> QueueHistory:
        """Return a queue's statistics over time. Steps that were not sampled have null values.

        Args:
            queue: The queue name, or None for the totals of the virtual host.
            since_ms: Start of the period as Unix time, rounded down to a multiple of the step.
            step_ms: A multiple of 10 seconds for the last hour, of 5 minutes for the last day, and
                of an hour for the last week.
            until_ms: End of the period as Unix time, or 0 for now.

        Raises:
            NotFound: If the queue does not exist.
            PreconditionFailed: If the queue is temporary.
            InvalidArgument: If the step is invalid or the period has more than 400 steps.
        """
        if queue is not None:
            check_name("queue", queue)
        answer = self.call(
            lambda seq: ReadQueueHistory(seq, queue, since_ms, until_ms, step_ms), timeout
        )
        return msgspec.convert(answer, QueueHistory)
