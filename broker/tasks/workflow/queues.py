"""Finds task messages in the queues for a single request, by their IDs or those that they name."""

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from msgspec.structs import replace

from broker.client import Client
from broker.client.queues.statuses import own_queues
from broker.client.session.checks import chunked
from broker.errors import NotFound, PreconditionFailed
from broker.tasks.gap_notes import partial_text
from broker.tasks.model.links import FOLLOWERS
from broker.tasks.model.status import Status
from broker.tasks.repair.kept import lost_pages
from broker.tasks.selection import Selection, messages_by_id, pages
from broker.tasks.status_context import StatusContext
from broker.tasks.workflow.bodies import is_whole, view_of, with_payload
from broker.tasks.workflow.history import SearchBudget
from broker.tasks.workflow.key_waits import KeyWaits
from broker.tasks.workflow.summaries import NO_CONSUMER
from broker.tasks.workflow.traces import Trace, trace_of_message
from broker.text.formatting import count_text
from broker.wire.linked import BODY_BYTES_MAX, IDS_MAX, MESSAGES_MAX, UNREADABLE, Cursor, LinkedPage
from broker.wire.queues import PREVIEW_MAX, MessageView
from broker.wire.status import QueueContent, QueueStatus
from broker.wire.task_ends import sanitize_name

SCANNED_MAX: Final = {"scheduled": 2000, "ready": 5000, "checked_out": 2000, "parked": 1000}
"""Maximum number of messages in each state that one scan reads, across all queues.

The states are scanned in lifecycle order, so that a message that moves to a later state during the
scan is still found.
"""
PAGE: Final = 100
PREVIEW: Final = BODY_BYTES_MAX
"""Number of characters read from each message body during a search."""
FOUND_MAX: Final = 256
"""Maximum number of tasks whose messages are looked up by ID."""
LINKED_MAX: Final = 50_000
LINKED_IDS_MAX: Final = 1024
"""Maximum number of messages that one call of `linked` finds, and of IDs that it searches for."""
UNREADABLE_MAX: Final = 1000
"""Maximum number of messages that are read in case they name an ID, which a node cannot tell."""
BODY_MAX: Final = 16 << 20
BODIES_MAX: Final = 128 << 20
"""Maximum size of one whole body, and of all of them. Each counts as at least `PREVIEW_MAX`."""
_FIRST_PAGE: Final = 20  #: many callers need only one message

type Searches = dict[str, list[MessageView]]
"""The results of complete searches by each of their IDs, for the next reader of one request."""


class QueueReader:
    """Reads task messages from the queues of the client's virtual host."""

    def __init__(
        self, client: Client, limits: SearchBudget, searches: Searches | None = None
    ) -> None:
        self._client, self._limits, self._searches = client, limits, searches
        self._key_waits = KeyWaits(client)
        self._around = StatusContext(client)
        self._having: dict[QueueContent, dict[str, QueueStatus]] = {}
        self._bytes_left = BODIES_MAX
        self._has_index = True
        self._patience_ends: float | None = None  #: when to stop waiting for the nodes' indexes
        self._unindexed = 0
        self.is_complete = True  #: no search or scan has missed any messages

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
        """Return a message with its whole body, decompressed, or else with as much as is known."""
        if is_whole(message) or message.body_bytes > BODY_MAX or self._bytes_left <= 0:
            return message
        try:
            for _, payload in self._client._read_payloads(message.queue, [message.id]):
                message = with_payload(message, payload, BODY_MAX)
        except NotFound:
            pass
        except PreconditionFailed:  # from a node before 0.6.0
            message = self._message(message.queue, message.id) or message
        self._bytes_left -= max(message.body_bytes, PREVIEW_MAX)
        return message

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
                found.append(self.trace(self.with_full_body(message)))
            if len(found) >= FOUND_MAX or time.monotonic() >= ends:
                break
        return found

    def linked(self, ids: Iterable[str]) -> Iterator[MessageView]:
        """Yield the messages that name one of these IDs as root, parent, group or later step.

        Unrelated messages can be among them, so the caller must check each.
        """
        wanted = list(dict.fromkeys(filter(None, map(sanitize_name, ids))))
        if self._searches is None:
            yield from self._linked(wanted)
        elif len(wanted) == 1 and wanted[0] in self._searches:
            yield from self._searches[wanted[0]]
        else:
            found: list[MessageView] = []
            for message in self._linked(wanted):
                found.append(message)
                yield message
            if self.is_complete and self._has_index:
                self._searches |= dict.fromkeys(wanted, found)

    def _linked(self, wanted: list[str]) -> Iterator[MessageView]:
        if len(wanted) > LINKED_IDS_MAX:
            self._note_missed(f"The queues were searched for only {LINKED_IDS_MAX:,} of the IDs.")
        seen: set[tuple[str, int]] = set()
        try:
            for some in chunked(wanted[:LINKED_IDS_MAX], IDS_MAX):
                for message in self._search(some):
                    if (place := (message.queue, message.id)) in seen:
                        continue
                    if len(seen) == LINKED_MAX:
                        self._note_missed(f"Only {LINKED_MAX:,} of the queued tasks were read.")
                        return
                    seen.add(place)
                    yield message
        except PreconditionFailed:  # nodes before 0.6.0 have no index
            self._has_index = False
            yield from self.scan()

    def leading_to(self, id: str) -> Iterator[MessageView]:
        """Like `linked`, but with whole bodies, and then the messages that a node cannot read.

        Use it only while nothing is known of the ID's workflow. Otherwise, the headers of those
        messages show whether they belong to it.
        """
        has_opaque = False
        for message in self.linked([id]):
            is_listed = FOLLOWERS in message.properties
            if self._has_index or not is_listed:
                message = self.with_full_body(message)
            yield message
            has_opaque |= not (is_listed or is_whole(message))
        unreadable = self._search([UNREADABLE]) if self._has_index else iter(())
        for message in map(self.with_full_body, islice(unreadable, UNREADABLE_MAX)):
            yield message
            has_opaque |= not is_whole(message)
        if has_opaque or next(unreadable, None) is not None:
            self._note_missed("Some large or compressed messages were not searched.")

    def _search(self, ids: Sequence[str]) -> Iterator[MessageView]:
        cursors: list[Cursor] = []
        limit = _FIRST_PAGE
        while True:
            found = self._client._find_linked(ids, cursors, limit)
            for page in found:
                yield from self._views(page)
            cursors, limit = [page.next for page in found if page.next], MESSAGES_MAX
            if not cursors:
                return
            if not any(page.messages for page in found) and (
                unindexed := sum(page.unindexed for page in found)
            ):
                self._patience_ends = self._patience_ends or self._limits.search_deadline()
                if time.monotonic() >= self._patience_ends:
                    self._unindexed = self._unindexed or unindexed  # so that the note is the same
                    count = count_text(self._unindexed, "queued message")
                    self._note_missed(f"The search skipped {count} that the nodes are indexing.")
                    return
            if self._limits.is_exhausted():
                self._note_missed("The search timed out before covering all queued messages.")
                return

    def _views(self, page: LinkedPage) -> Iterator[MessageView]:
        others: dict[str, list[int]] = {}
        if page.damaged:
            self._note_missed("The search skipped messages that are damaged on disk.")
        for found in page.messages:
            if (message := view_of(found, page.now_ms, PREVIEW)) is not None:
                yield message
            else:
                others.setdefault(found.queue, []).append(found.seen.id)
        for queue, ids in others.items():
            with suppress(NotFound):  # the queue was deleted concurrently
                yield from messages_by_id(self._client, queue, ids, PREVIEW)

    def _note_missed(self, gap: str) -> None:
        self.is_complete = False
        self._limits.note_gap(gap)

    def scan(self) -> Iterator[MessageView]:
        """Yield the first task messages of every queue, up to `SCANNED_MAX`."""
        queues, skipped = self.queues("messages"), Counter[str]()
        for state, left in SCANNED_MAX.items():
            ends = self._limits.search_deadline()
            counts = {name: _count(queue, state) for name, queue in queues.items()}
            names = sorted((name for name in counts if counts[name]), key=counts.__getitem__)
            for place, name in enumerate(names):
                share, looked, is_done = max(1, left // (len(names) - place)), 0, False
                unread = self._pages(name, state)
                while looked < share and time.monotonic() < ends and not is_done:
                    messages, is_done = next(unread, ([], True))
                    looked += len(messages)
                    yield from (each for each in messages if each.task_id)
                left -= looked
                if not is_done and (count := getattr(queues[name], state)) > looked:
                    skipped[name] += count - looked
        for name, _ in skipped.most_common(1):
            others = f" and {count_text(len(skipped) - 1, 'other')}" if len(skipped) > 1 else ""
            count = count_text(skipped.total(), "message")
            self._note_missed(f"The search skipped {count} in queue {name}{others}.")
        ends = self._limits.search_deadline()
        for at, messages in enumerate(lost_pages(self._client, queues.values(), PREVIEW)):
            if at and time.monotonic() >= ends:
                self._note_missed("The search for lost tasks that await a worker timed out.")
                break
            yield from (each for each in messages if each.task_id)

    def _pages(self, queue: str, state: str) -> Iterator[tuple[list[MessageView], bool]]:
        """Yield (messages, whether this is the last page) for each page of a queue."""
        with suppress(NotFound):  # the queue was deleted concurrently
            for page in pages(self._client, Selection(queue, state), size=PAGE, preview=PREVIEW):
                # A listing omits the calls that have joined a waiting unique task.
                ids = [id for each in page.messages for id in each.call_ids if id != each.id]
                joined = messages_by_id(self._client, queue, ids[:PAGE], PREVIEW)
                yield [*page.messages, *joined], page.next is None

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
