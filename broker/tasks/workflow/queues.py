"""Time-limited searches for task messages in the queues, for a single request.

The cluster indexes messages by task ID, but not by group or parent, so this module scans the queues
for those. Ready messages of the same priority are in publish order, which lets the scan skip the
old messages of a long queue by bisection.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.client import Client
from broker.client.queues.statuses import own_queues
from broker.errors import NotFound
from broker.tasks.gap_notes import partial_text
from broker.tasks.model.status import Status
from broker.tasks.repair.kept import lost_pages
from broker.tasks.selection import messages_by_id
from broker.tasks.status_context import StatusContext
from broker.tasks.workflow.history import SearchBudget
from broker.tasks.workflow.key_waits import KeyWaits
from broker.tasks.workflow.summaries import NO_CONSUMER
from broker.tasks.workflow.traces import Trace, trace_of_message
from broker.text.formatting import count_text
from broker.wire.live_tasks import ROWS_MAX, LiveFilter, LiveTask, Stage
from broker.wire.queues import PREVIEW_MAX, MessageView
from broker.wire.status import QueueContent, QueueStatus

SCANNED_MAX: Final = {"scheduled": 2000, "ready": 5000, "checked_out": 2000, "parked": 1000}
"""Maximum number of messages in each state that one search scans, across all queues.

The states are scanned in lifecycle order, so that a message that moves to a later state during the
scan is still found.
"""
HEADERS_MAX: Final = 100_000
"""Maximum number of messages whose headers the nodes read for one reader's `search_headers`."""
_STAGES: Final = {
    "scheduled": Stage.DELAYED,
    "ready": Stage.WAITING,
    "checked_out": Stage.IN_FLIGHT,
}
PAGE: Final = 100
PREVIEW: Final = 4096
"""Number of characters read from each message body during a search."""
FOUND_MAX: Final = 256
"""Maximum number of tasks whose messages are looked up by ID."""
NAMED_GAPS_MAX: Final = 10
"""Maximum number of incomplete scans that are reported one by one."""
STATE_WORDS: Final = {"checked_out": "in-flight", "parked": "dead"}
_ID_MAX: Final = (1 << 63) - 1


class Window(NamedTuple):
    """The period in which the messages of interest were published."""

    since_ms: int = 0
    until_ms: int = 1 << 62


class PartialScan(NamedTuple):
    """A queue scan that stopped before it had read all messages in the given state."""

    queue: str
    state: str
    messages: int  #: total number in this state
    scanned: int

    @property
    def text(self) -> str:
        state = STATE_WORDS.get(self.state, self.state)
        has = f"Queue {self.queue} has {self.messages:,} {state} messages"
        return f"{has}, of which only {self.scanned:,} were searched."


def note_partial_scans(limits: SearchBudget, unread: Sequence[PartialScan]) -> None:
    """Report the scans that skipped the most messages, and the total of the others."""
    ordered = sorted(unread, key=lambda each: each.scanned - each.messages)
    for each in ordered[:NAMED_GAPS_MAX]:
        limits.note_gap(each.text)
    if rest := ordered[NAMED_GAPS_MAX:]:
        messages = count_text(sum(each.messages - each.scanned for each in rest), "more message")
        queues = count_text(len({each.queue for each in rest}), "queue")
        limits.note_gap(f"The search skipped {messages} in {queues}.")


class QueueReader:
    """Reads task messages from the queues of the client's virtual host."""

    def __init__(self, client: Client, limits: SearchBudget) -> None:
        self._client, self._limits = client, limits
        self._key_waits = KeyWaits(client)
        self._around = StatusContext(client)
        self._having: dict[QueueContent, dict[str, QueueStatus]] = {}
        self._headers_left = HEADERS_MAX

    def queues(self, having: QueueContent) -> dict[str, QueueStatus]:
        """Return the queues that have a content and can contain tasks, by name."""
        if having not in self._having:
            found = [each for each in own_queues(self._client, having=having) if not each.exclusive]
            if warning := partial_text(found):
                self._limits.note_gap(warning)
            self._having[having] = {each.name: each for each in found}
        return self._having[having]

    def _queue(self, name: str) -> QueueStatus | None:
        listed = (each[name] for each in self._having.values() if name in each)
        queue = next(listed, None) or self._around.queue(name)
        return None if queue is None or queue.exclusive else queue

    def trace(self, message: MessageView) -> Trace:
        """Return the trace of the task in a message."""
        queue, trace = self._queue(message.queue), trace_of_message(message, self._around)
        has_keys = queue is not None and queue.keys is not None
        if trace.line.state == Status.QUEUED and has_keys and not message.held:
            return trace._replace(line=replace(trace.line, note=self._key_waits.explain(message)))
        return trace

    def with_full_body(self, message: MessageView) -> MessageView:
        """Return a message with as much of its body as the cluster provides.

        The message is fetched again only if its preview was truncated.
        """
        if len(message.body) < PREVIEW:
            return message
        return self._message(message.queue, message.id) or message

    def _message(self, queue: str, id: int) -> MessageView | None:
        try:
            return self._client.message(queue, id, preview=PREVIEW_MAX)
        except NotFound:
            return None

    def find(self, task_ids: Sequence[str]) -> list[Trace]:
        """Look up messages by task ID, stopping at `FOUND_MAX` messages or at the time limit."""
        found: list[Trace] = []
        ends = self._limits.search_deadline()
        places = self._client.find_tasks(task_ids[:FOUND_MAX]).values()
        for place in (place for some in places for place in some):
            if (message := self._message(place.queue, place.id)) is not None:
                found.append(self.trace(message))
            if len(found) >= FOUND_MAX or time.monotonic() >= ends:
                break
        return found

    def search(
        self,
        window: Window,
        preview: int,
        unread: list[PartialScan],
        rules_out: Callable[[PartialScan], bool] = lambda scan: False,
    ) -> Iterator[MessageView]:
        """Yield task messages from all queues, and append incomplete scans to `unread`.

        Args:
            rules_out: Returns whether an incomplete scan has missed nothing of interest. It is
                called before the next state is scanned.
        """
        queues = self.queues("messages")
        for state, left in SCANNED_MAX.items():
            ends = self._limits.search_deadline()
            counts = {name: _count(queue, state) for name, queue in queues.items()}
            names = sorted((name for name in counts if counts[name]), key=counts.__getitem__)
            partial = []
            for place, name in enumerate(names):
                share, looked, is_whole = max(1, left // (len(names) - place)), 0, False
                pages = self._pages(name, state, window, preview)
                while looked < share and time.monotonic() < ends and not is_whole:
                    messages, is_whole = next(pages, ([], True))
                    looked += len(messages)
                    yield from (each for each in messages if each.task_id)
                left -= looked
                if not is_whole and (count := getattr(queues[name], state)) > looked:
                    partial.append(PartialScan(name, state, count, looked))
            unread += (each for each in partial if not rules_out(each))
        ends = self._limits.search_deadline()
        for at, messages in enumerate(lost_pages(self._client, queues.values(), preview)):
            if at and time.monotonic() >= ends:
                self._limits.note_gap("The search for lost tasks that await a worker timed out.")
                break
            yield from (each for each in messages if each.task_id)

    def search_headers(
        self, scan: PartialScan, root_id: str, accepts: Callable[[LiveTask], bool]
    ) -> list[MessageView] | None:
        """Repeat a scan on the queue's node, which is faster because it reads only headers.

        Return the accepted messages of this root, or of any for "", or None if a limit is reached.
        """
        if scan.state not in _STAGES or scan.messages > self._headers_left:
            return None
        wanted, ends = LiveFilter(queue=scan.queue, root_id=root_id), self._limits.search_deadline()
        ids: list[int] = []
        after: tuple[int, ...] | None = ()
        before = self._headers_left
        with suppress(NotFound):  # a deleted queue
            while after is not None:
                if self._headers_left <= 0 or len(ids) > ROWS_MAX or time.monotonic() >= ends:
                    return None
                step = self._client.tasks.scan(
                    _STAGES[scan.state], wanted, after=after, limit=ROWS_MAX
                )
                ids += (row.message_id for row in step.rows if row.is_match and accepts(row))
                self._headers_left -= step.scanned
                after = step.next
            if self._headers_left < before:  # nodes skip queues of dead letters
                return list(messages_by_id(self._client, scan.queue, ids, PREVIEW))
        return None

    def _pages(
        self, queue: str, state: str, window: Window, preview: int
    ) -> Iterator[tuple[list[MessageView], bool]]:
        """Yield (messages, whether this is the last page) for each page of a queue."""
        after: tuple[int, ...] | None = None
        with suppress(NotFound):  # the queue was deleted concurrently
            while True:
                page = self._client.browse(queue, state, after, PAGE, preview=preview)
                yield self._with_joined_calls(page.messages, preview), page.next is None
                if (after := page.next) is None:
                    return
                if state == "ready" and page.messages:
                    last = page.messages[-1]
                    if last.published_ms > window.until_ms:
                        after = last.priority, _ID_MAX
                    elif last.published_ms < window.since_ms:
                        after = last.priority, self._last_before(last, window.since_ms)

    def _with_joined_calls(self, messages: list[MessageView], preview: int) -> list[MessageView]:
        """Add the calls that have joined a waiting unique task, which a listing omits."""
        ids = [id for each in messages for id in each.call_ids if id != each.id][:PAGE]
        if not ids:
            return messages
        return [*messages, *messages_by_id(self._client, messages[0].queue, ids, preview)]

    def _last_before(self, known: MessageView, since_ms: int) -> int:
        """Return the ID of the last ready message published before `since_ms`.

        Args:
            known: Any message that was published before that time.
        """

        def first_behind(id: int) -> int | None:
            after = known.priority, min(id, _ID_MAX)
            for each in self._client.browse(known.queue, "ready", after, 1, preview=0).messages:
                if (
                    each.priority == known.priority
                    and id < each.id
                    and each.published_ms < since_ms
                ):
                    return each.id
            return None

        return find_largest(known.id, first_behind)

    def stall_reason(self, name: str) -> str:
        """Return why a queue is not delivering, such as "has no consumer", or "" if it is."""
        queue = self._queue(name)
        if queue is not None and queue.is_paused:
            return f"is paused{queue.pause_text}"
        return NO_CONSUMER if queue is not None and not queue.consumers else ""


def _count(queue: QueueStatus, state: str) -> int:
    """Estimate how many of a queue's messages will be in `state` when the queue is scanned."""
    moving = queue.consumers and queue.ready if state == "checked_out" else 0
    return int(getattr(queue, state) or moving)


def find_largest(first: int, first_behind: Callable[[int], int | None]) -> int:
    """Find the largest number in a set, using only lookups of the next larger member.

    The search takes growing steps and then bisects, so the number of queries is logarithmic in the
    distance from `first` to the result.

    Args:
        first: Any number in the set.
        first_behind: Returns the smallest number in the set above its argument, or None.
    """
    last, step = first, 1
    while (found := first_behind(last + step - 1)) is not None:
        last, step = found, step * 16
    while step := step // 2:
        last = first_behind(last + step - 1) or last
    return last
