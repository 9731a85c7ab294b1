"""Reads the messages and runs that name some IDs, for one workflow or for a batch of them.

A request goes to every shard, which costs the nodes far more than the few tasks that it finds. So
a batch makes each request of a round once, and each workflow's reader takes its part.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import Final, NamedTuple

from broker.client import Client
from broker.client.queues.messages import Removed
from broker.errors import NotFound
from broker.tasks.cancellations import CanceledTimes, read_canceled
from broker.tasks.model.links import FOLLOWERS
from broker.tasks.model.status import Status, removal_evidence
from broker.tasks.model.workflows import ids_led_to
from broker.tasks.selection import messages_by_id
from broker.tasks.status_context import StatusContext
from broker.tasks.workflow.history import HistoryReader, SearchBudget
from broker.tasks.workflow.queues import QueueReader, Searches
from broker.tasks.workflow.traces import Trace, trace_of_message
from broker.tasks.workflow.views import UNLOCK, TaskLine
from broker.wire.queues import PREVIEW_MAX, MessageView, removal_reason
from broker.wire.task_ends import sanitize_name
from broker.wire.tasks import HistorySize, TaskFilter

BATCH_TASKS_MAX: Final = 10_000
"""Maximum number of messages, and of runs, in a batch."""
BATCH_S: Final = 10.0

type Traced = dict[tuple[str, int], Trace]
"""The traces of messages, by queue and message ID."""


class MessageTracer:
    """Turns messages into traces that have their links."""

    def __init__(self, client: Client, queues: QueueReader) -> None:
        self._client, self._queues = client, queues
        self.around = StatusContext(client)
        self._linked: dict[object, Trace] = {}  #: a message of each kind that was read in full

    def trace(self, message: MessageView) -> Trace:
        """Read a truncated message in full, but only one member of a group, which share links."""
        trace = trace_of_message(message, self.around)
        if trace.links is not None or message.properties.get(FOLLOWERS) == "[]":
            return trace
        is_member = trace.line.group_index is not None
        kind = trace.followers or (trace.line.group_id if is_member else trace.line.task_id)
        if kind not in self._linked:
            self._linked[kind] = trace_of_message(self._queues.with_full_body(message), self.around)
        whole = self._linked[kind]
        return trace._replace(followers=whole.followers, links=whole.links)

    def find(self, ids: Iterable[str]) -> Iterator[tuple[tuple[str, int], Trace]]:
        """Yield the place and the trace of each message of these tasks."""
        queues: dict[str, list[int]] = {}
        for id, places in self._client.trace_tasks(ids).items():
            for place in places:
                if isinstance(place, Removed):
                    yield (place.queue, place.id), _trace_of_removal(sanitize_name(id), place)
                else:
                    queues.setdefault(place.queue, []).append(place.id)
        for queue, found in queues.items():
            try:
                messages = list(messages_by_id(self._client, queue, found, PREVIEW_MAX))
            except NotFound:  # the queue was deleted meanwhile
                continue
            yield from (((queue, each.id), self.trace(each)) for each in messages)


class BatchPart(NamedTuple):
    """What a batch has found for one ID. It has read the queues before the history."""

    own: Traced
    linked: list[tuple[MessageView, Trace]]
    runs: list[Trace]  #: those that have the ID or lead to it
    canceled: CanceledTimes | None = None


def read_batch(
    client: Client, full_ids: Collection[str], size: HistorySize, since_ms: int
) -> dict[str, BatchPart] | None:
    """Return each part by its recorded ID, or None if the batch would lack anything."""
    limits = SearchBudget(BATCH_S)
    completed: Searches = {}
    queues = QueueReader(client, limits, completed)
    tracer = MessageTracer(client, queues)
    parts = {sanitize_name(id): BatchPart({}, [], []) for id in full_ids}
    for place, trace in tracer.find(full_ids):
        if part := parts.get(trace.line.task_id):
            part.own[place] = trace
    for count, message in enumerate(queues.linked(parts), 1):
        if count > BATCH_TASKS_MAX:
            return None
        trace = tracer.trace(message)
        named = trace.ids | later_ids(trace) | {trace.line.root_id, trace.line.parent_id}
        if message.task == UNLOCK:
            named.update(filter(queues.with_full_body(message).body.__contains__, parts))
        if not (owners := named & parts.keys()) and trace.links is None:
            return None
        for id in owners:
            parts[id].linked.append((message, trace))
    if limits.gaps or not completed:  # nodes without an index would also ignore `any_of`
        return None
    wanted = TaskFilter(any_of=tuple(parts), since_ms=since_ms)
    past = HistoryReader(client, limits, size)
    runs, is_complete = past.runs(wanted, BATCH_TASKS_MAX, seconds=BATCH_S)
    if past.is_kept and not is_complete:
        return None
    for run in runs:
        for id in run.ids & parts.keys():
            parts[id].runs.append(run)
    canceled = read_canceled(client)
    return {id: part._replace(canceled=canceled) for id, part in parts.items()}


def later_ids(trace: Trace) -> set[str]:
    """Return the IDs of all the steps and groups that follow a task, if its links are known."""
    return set(map(sanitize_name, ids_led_to("", "", trace.links)))


def _trace_of_removal(id: str, place: Removed) -> Trace:
    """A merged call is unfinished until a worker has given it the outcome of the other call."""
    evidence = removal_evidence(place.ending)
    if evidence.status is Status.MERGED:
        evidence = evidence._replace(status=Status.QUEUED)
    reason = removal_reason(place.ending, place.detail)
    line = TaskLine(task_id=id, state=evidence.status, queue=place.queue, message=reason)
    return Trace(line, evidence=evidence._replace(at_ms=1 << 62))
