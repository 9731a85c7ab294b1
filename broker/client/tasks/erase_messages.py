"""Searches the queues of a virtual host for a phrase, as part of an erasure.

The client browses one page at a time and matches the phrase itself, so no node receives it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from broker.client.queues.messages import Found
from broker.client.queues.selection import Selection, messages_by_id, pages
from broker.client.queues.statuses import own_queues  # noqa: F401 (former path)
from broker.client.session.checks import chunked
from broker.client.tasks.retry import ProgressReporter
from broker.errors import NotFound, ResourceLocked
from broker.task_model.dead_letters import is_dead_letter, may_be_delayed, queue_use
from broker.wire.phrases import Phrase
from broker.wire.queues import UNROUTABLE_TASKS, MessageView
from broker.wire.status import QueueStatus

if TYPE_CHECKING:
    from broker.client.client import Client

LIVE_MESSAGES_MAX: Final = 10_000
"""Number of messages, other than dead letters, at which the search of a queue stops."""
BODY_CHARS_MAX: Final = 65_536
PAGE_MESSAGES: Final = 100

_STATES: Final = ("parked", "checked_out", "departing", "ready", "scheduled")
_READABLE_TYPES: Final = tuple(
    f"application/{name}" for name in ("x-python-serialize", "x-msgpack", "x-yaml")
)
_ESCAPED_BYTE: Final = re.compile(rb"\\x([89a-f][0-9a-f])")


class PageMatches(NamedTuple):
    """The messages on one page that contain the phrase. Those that stay have their task IDs."""

    dead_letters: set[Found]
    live_messages: dict[Found, str]
    embedded: dict[Found, str]  #: messages that match only the wider phrase
    is_complete: bool  #: false if a body was too long, or messages were skipped
    unreadable: frozenset[Found] = frozenset()  #: other messages, whose bodies are encoded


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
            near = [each for each in messages if _contains(each, wider)]
            found = {each.id: each.state for each in near if _contains(each, phrase)}
            letters = {Found(queue.name, id, found[id]) for id in dead & found.keys()}
            is_complete = lists_all_calls and all(
                each.id in found or each.body_bytes <= BODY_CHARS_MAX for each in messages
            )
            unreadable = frozenset(
                Found(queue.name, each.id, each.state)
                for each in messages
                if each.id not in found and not _is_readable(each)
            )
            page = PageMatches(letters, {}, {}, is_complete, unreadable)
            for each in near:
                if (place := Found(queue.name, each.id, each.state)) not in letters:
                    kept = page.live_messages if each.id in found else page.embedded
                    kept[place] = each.task_id or ""
            yield page
    except NotFound:
        return  # deleted in the meantime
    except ResourceLocked:
        yield PageMatches(set(), {}, {}, is_complete=False)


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


def _is_readable(message: MessageView) -> bool:
    """Return False if the body is compressed, or is a task's and not in one of Kombu's formats."""
    if message.headers.get("compression"):
        return False
    kind = message.properties.get("content_type")
    if kind == "application/json" and message.task:
        return message.body.lstrip().startswith(("[", "{"))
    return not (message.task and kind) or kind in _READABLE_TYPES


def _contains(message: MessageView, phrase: Phrase) -> bool:
    if phrase.is_in(f"{message.headers} {message.properties} {message.body}"):
        return True
    body = _ESCAPED_BYTE.sub(lambda byte: bytes([int(byte[1], 16)]), message.body.encode())
    return phrase.is_in_serialized(body)
