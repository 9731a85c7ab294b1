"""Answers `ReadQueueHistory` from the copies of all connected nodes.

A node's copy lacks the time during which it was down or had not joined. Other copies fill that gap.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from broker.core.cluster.cluster import Cluster
from broker.core.sessions.queries import WEIGHT_PER_ITERATION, QueryDispatcher, View
from broker.errors import Code
from broker.services.queues.history.recorder import COLLECT_AFTER_MS, is_temporary
from broker.services.queues.history.tables import Row, vhost_id
from broker.services.queues.history.tiers import TOTALS, HistoryTiers
from broker.text.formatting import excerpt
from broker.wire import plans
from broker.wire.base import Replied
from broker.wire.queue_history import (
    KEPT_MS,
    SAMPLE_MS,
    STEPS_MAX,
    QueueHistory,
    QueueRow,
    QueueStep,
    ReadQueueHistory,
)

ROWS: Final = "queue.history"
RECORDED_AFTER_MS: Final = COLLECT_AFTER_MS + 1500
"""Time after its end by which an interval has normally been recorded."""
BOUNDS: Final = (
    ("since_ms", 0, 1 << 53),
    ("until_ms", 0, 1 << 53),
    ("step_ms", SAMPLE_MS, max(KEPT_MS.values())),
)


class RowsQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The query for one queue's rows in a node's copy."""

    shard: int
    id: int
    since_ms: int
    until_ms: int
    step_ms: int


class HistoryRoutes:
    """Plans the history queries of this node's clients, and answers those of all nodes."""

    def __init__(self, cluster: Cluster, history: HistoryTiers) -> None:
        self._cluster, self._history = cluster, history

    def register(self, questions: QueryDispatcher) -> None:
        questions.register(ROWS, RowsQuestion, self._rows, WEIGHT_PER_ITERATION)

    def plan(self, caller: plans.Caller, operation: ReadQueueHistory, fresh: bool) -> plans.Plan:
        """Validate the operation, and return the queries to the nodes."""
        starts = self._starts(operation)
        shard, id = TOTALS, vhost_id(caller.vhost)
        if (name := operation.queue) is not None:
            record = self._cluster.topology.queue_named(caller.vhost, name)
            if record is None and not fresh:
                return plans.STALE
            if record is None:
                text = f"there is no queue '{excerpt(name)}' in virtual host '{caller.vhost}'"
                raise plans.OperationRefused(Code.NOT_FOUND, text)
            if is_temporary(record):
                text = f"queue '{name}' is temporary, so its history is not recorded"
                raise plans.OperationRefused(Code.PRECONDITION_FAILED, text)
            shard, id = record.shard, record.id

        def join(answers: list[msgspec.Raw]) -> Replied:
            copies = [msgspec.msgpack.decode(each, type=list[QueueRow]) for each in answers]
            steps = [
                _step(at_ms, min(starts.step, starts.stop - at_ms), rows)
                for at_ms, *rows in zip(starts, *copies, strict=True)
            ]
            return Replied(operation.seq, QueueHistory(starts.step, starts.stop, steps))

        question = RowsQuestion(shard, id, starts.start, starts.stop, starts.step)
        queries = [plans.make_query(node, ROWS, question) for node in self._cluster.live_nodes()]
        # NOT_FOUND means that a node has become unreachable, so the client retries without it.
        return plans.Gather(queries, join, lambda code, text: code == Code.NOT_FOUND)

    def _starts(self, operation: ReadQueueHistory) -> range:
        """Return the start of each requested step, up to the end of the recorded data."""
        plans.reject_if(plans.range_error(operation, BOUNDS))
        since_ms, step_ms = operation.since_ms, operation.step_ms
        if step_ms % SAMPLE_MS:
            plans.reject_if(f"step_ms must be a multiple of {SAMPLE_MS}")
        end_ms = (self._cluster.unix_ms - RECORDED_AFTER_MS) // SAMPLE_MS * SAMPLE_MS
        if operation.until_ms:
            end_ms = min(end_ms, operation.until_ms + -operation.until_ms % step_ms)
        starts = range(since_ms - since_ms % step_ms, end_ms, step_ms)
        if len(starts) > STEPS_MAX:
            plans.reject_if(
                f"the period has {len(starts):,} steps, but at most {STEPS_MAX} are allowed: use a "
                "longer step"
            )
        return starts

    def _rows(self, view: View, question: RowsQuestion) -> list[Row]:
        starts = range(question.since_ms, question.until_ms, question.step_ms)
        return self._history.read(question.shard, question.id, starts)


def _step(at_ms: int, length_ms: int, copies: Sequence[QueueRow]) -> QueueStep:
    """Build a step with the means of the most complete copy and the peaks of all copies."""
    best, peaks = max(copies), QueueRow(*map(max, zip(*copies, strict=True)))
    if not best.samples:
        return QueueStep(at_ms)
    sample_s = SAMPLE_MS / 1000
    return QueueStep(
        at_ms,
        coverage=min(1.0, round(best.samples * SAMPLE_MS / length_ms, 4)),
        ready_max=peaks.ready_max,
        oldest_age_max_s=peaks.age_max_ds / 10,
        publish_rate=round(best.published / best.samples / sample_s, 6),
        ack_rate=round(best.acked / best.samples / sample_s, 6),
        publish_rate_max=peaks.published_max / sample_s,
        ack_rate_max=peaks.acked_max / sample_s,
    )
