"""Searches the queues of a virtual host for a phrase, as part of an erasure.

The client browses one page at a time and matches the phrase itself, so no node receives it.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.client.queues.messages import Found
from broker.client.session.checks import chunked
from broker.errors import NotFound, PreconditionFailed, ResourceLocked
from broker.tasks.model.dead_letters import is_dead_letter, may_be_delayed, queue_use
from broker.tasks.repair.failed_runs import ProgressReporter
from broker.tasks.repair.kept import KeptTask, is_kept, kept_tasks, read_contents
from broker.tasks.selection import Selection, messages_by_id, messages_in, pages
from broker.text.encoded_bodies import Searchable, searchable_body
from broker.text.phrases import Phrase
from broker.wire.queues import KEPT_QUEUES, UNROUTABLE_TASKS, MessageView
from broker.wire.status import QueueStatus
from broker.wire.tasks import TaskFilter
lazy from broker.client.client import Client

LIVE_MESSAGES_MAX: Final = 10_000
"""Number of messages, other than dead letters, at which the search of a queue stops."""
BODY_CHARS_MAX: Final = 65_536
PAGE_MESSAGES: Final = 100

_STATES: Final = ("parked", "checked_out", "departing", "ready", "scheduled")
_ESCAPED_BYTE: Final = re.compile(rb"\\x([89a-f][0-9a-f])")


class PageMatches(NamedTuple):
    """The messages on one page that contain the phrase. Those that stay have their task IDs."""

    dead_letters: set[Found]
    live_messages: dict[Found, str]
    embedded: dict[Found, str]  #: messages that match only the wider phrase
    is_complete: bool  #: false if a body was too long, or messages were skipped
    unreadable: frozenset[Found] = frozenset()  #: other messages, whose bodies cannot be decoded


def search_queue(
    client: Client, queue: QueueStatus, phrase: Phrase, wider: Phrase, progress: ProgressReporter
) -> Iterator[PageMatches]:
    """Yield the matches of each page. The caller may delete them before it takes the next page."""
    live = 0
    try:
        for messages, lists_all_calls in _pages(client, queue.name):
            if live >= LIVE_MESSAGES_MAX:
                yield PageMatches(set(), {}, {}, is_complete=False)
                return
            progress(f"searching queue {queue.name!r}")
            dead = {each.id for each in messages if _is_erasable(each, queue)}
            live += len(messages) - len(dead)
            near, found, unreadable = [], {}, set[Found]()
            is_complete = lists_all_calls
            for each, body, is_cut in _with_bodies(client, messages):
                if _contains(each, body, wider):
                    near.append(each)
                    if _contains(each, body, phrase):
                        found[each.id] = each.state
                        continue
                if is_cut:
                    is_complete = False
                elif not body.is_whole:
                    unreadable.add(Found(queue.name, each.id, each.state))
            letters = {Found(queue.name, id, found[id]) for id in dead & found.keys()}
            page = PageMatches(letters, {}, {}, is_complete, frozenset(unreadable))
            for each in near:
                if (place := Found(queue.name, each.id, each.state)) not in letters:
                    kept = page.live_messages if each.id in found else page.embedded
                    kept[place] = each.task_id or ""
            yield page
    except NotFound:
        return  # deleted in the meantime
    except ResourceLocked:
        yield PageMatches(set(), {}, {}, is_complete=False)


def matching_kept_tasks(
    client: Client, wanted: TaskFilter, *, embedded: bool
) -> Iterator[KeptTask]:
    """Yield the kept tasks that match a filter, whether or not the history has their runs."""
    others, text = replace(wanted, text=""), wanted.text.strip()
    for queue in KEPT_QUEUES:
        chosen = Selection(queue)
        for page in chunked(
            messages_in(client, chosen, preview=BODY_CHARS_MAX if text else 0), PAGE_MESSAGES
        ):
            tasks = {each.place.id: each for each in kept_tasks(page) if each.matches(others)}
            if not text:
                yield from tasks.values()
                continue
            phrase = Phrase(text, embedded=embedded)
            for each, body, _ in _with_bodies(client, [e for e in page if e.id in tasks]):
                if _contains(each, body, phrase):
                    yield tasks[each.id]


def _with_bodies(
    client: Client, messages: list[MessageView]
) -> Iterator[tuple[MessageView, Searchable, bool]]:
    """Yield each message, its body and whether that is cut. A kept task's is read whole."""
    for each in messages:
        place = Found(each.queue, each.id, each.state)
        if not (_is_cut(each) and is_kept(place)):
            yield each, _body_of(each), _is_cut(each)
            continue
        try:
            for _, content in read_contents(client, [place]):
                body = searchable_body(content.properties, content.headers, content.body)
                yield each, body, False
        except PreconditionFailed:  # from a node of an earlier release
            yield each, _body_of(each), True


def _pages(client: Client, queue: str) -> Iterator[tuple[list[MessageView], bool]]:
    """Yield (messages, whether all calls that have joined them are yielded too) for each page."""
    for state in _STATES:
        chosen = Selection(queue, state)
        for page in pages(client, chosen, size=PAGE_MESSAGES, preview=BODY_CHARS_MAX):
            ids = [id for each in page.messages for id in each.call_ids if id != each.id]
            # Joined calls come first, because the caller may delete the listed messages.
            for part in chunked(ids, PAGE_MESSAGES):
                yield list(messages_by_id(client, queue, part, BODY_CHARS_MAX)), True
            if page.messages:
                yield page.messages, all(map(_lists_all_calls, page.messages))


def _lists_all_calls(message: MessageView) -> bool:
    return message.calls <= len({message.id, *message.call_ids})


def _is_erasable(message: MessageView, queue: QueueStatus) -> bool:
    # Deletion is permanent, so spare tasks that may only lack a binding or a first consumer.
    is_dead = queue.name != UNROUTABLE_TASKS and is_dead_letter(message, lambda _: queue_use(queue))
    return is_dead and message.state in ("ready", "parked") and not may_be_delayed(message)


def _bytes_of(message: MessageView) -> bytes:
    return _ESCAPED_BYTE.sub(lambda byte: bytes([int(byte[1], 16)]), message.body.encode())


def _is_cut(message: MessageView) -> bool:
    """Return whether the preview lacks the end of the body. A byte may take four characters."""
    return len(message.body) >= BODY_CHARS_MAX and len(_bytes_of(message)) < message.body_bytes


def _body_of(message: MessageView) -> Searchable:
    # A long header may have used up the budget of the view, so its `task` field is used.
    headers = {**message.headers, "task": message.task}
    return searchable_body(message.properties, headers, _bytes_of(message))


def _contains(message: MessageView, body: Searchable, phrase: Phrase) -> bool:
    # Compressed bytes may equal a short phrase by chance.
    text = "" if message.headers.get("compression") else message.body
    if phrase.is_in(f"{message.headers} {message.properties} {text}"):
        return True
    return phrase.is_in_serialized(body.data)
