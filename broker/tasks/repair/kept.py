"""Reads the tasks that workers keep in `celery.lost` and `celery.failed`, for their retries.

A kept message can outlive its run in the history, from which the ID of a retry is derived. A retry
therefore first stores its ID in a `RetryClaim` on the message, which any later attempt reuses.
"""

import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain
from typing import Final, NamedTuple
from uuid import UUID, uuid5

import msgspec
from msgspec.structs import replace

from broker.client.queues.messages import Found
from broker.client.queues.statuses import own_queues
from broker.client.session.checks import decode_or_none
from broker.client.tasks.gaps import SLACK_MS, complete_since
from broker.client.tasks.runs import TaskRun, to_task_run
from broker.errors import NotFound
from broker.protocol import Content, content_of
from broker.tasks.model.failure_causes import cause_of
from broker.tasks.model.headers import build_run_record
from broker.tasks.model.links import read_links
from broker.tasks.model.search_words import ADDRESS, searchable_text, words_of
from broker.tasks.selection import Selection, messages_by_id, messages_in, origin_of
from broker.text.phrases import Phrase
from broker.wire.queues import (
    FAILED_TASKS,
    KEPT_QUEUES,
    LOST_REASON,
    LOST_TASKS,
    PREVIEW_MAX,
    MessageView,
    Reason,
)
from broker.wire.status import QueueStatus
from broker.wire.task_ends import CRASH_ERROR, EndState, TaskEnd, sanitize_name
from broker.wire.tasks import EndedTask, TaskFilter, matches_task_name
lazy from broker.client.client import Client

CLAIM_KEY: Final = "raftmq-again-kept-"
CLAIM_TTL_S: Final = 366 * 86_400.0
"""A claim is deleted with its message, so this applies only after an interrupted retry."""

_LOST_REASONS: Final = (LOST_REASON, Reason.DELIVERY_LIMIT.value)
_NAMESPACE: Final = UUID("0b5c7f0e-3d52-4f0b-8a6e-51c9d2a47e13")


class KeptTask(NamedTuple):
    """A kept message, and the failed run that its headers describe."""

    place: Found
    full_id: str  #: the untruncated task ID
    priority: int
    kept_ms: int
    origin: str  #: the queue in which it failed
    end: TaskEnd

    @classmethod
    def of(cls, message: MessageView) -> KeptTask:
        death = message.deaths[0] if message.deaths else {}
        is_lost = message.queue == LOST_TASKS or death.get("reason") in _LOST_REASONS
        state = EndState.LOST if is_lost else EndState.FAILURE
        worker = sanitize_name(death.get("worker"))
        end = build_run_record(message.headers, state, message.published_ms, worker)
        end.error = sanitize_name(death.get("error")) or (CRASH_ERROR if is_lost else "")
        place, id = Found(message.queue, message.id, message.state), str(message.headers["id"])
        return cls(place, id, message.priority, message.published_ms, origin_of(message), end)

    @property
    def run(self) -> TaskRun:
        return to_task_run(EndedTask(self.kept_ms, "", self.origin, self.end))

    def is_later_than(self, ended_ms: int) -> bool:
        """Return whether it was kept after a run, which is recorded after its own message."""
        return self.kept_ms > ended_ms + SLACK_MS

    def is_part_of(self, workflow_ids: set[str]) -> bool:
        return not workflow_ids.isdisjoint((self.full_id, self.end.root_id, self.end.group_id))

    def matches(self, wanted: TaskFilter) -> bool:
        """Apply a history filter. A message has no error text, so it matches no such words."""
        end = self.end
        ids = (end.task_id, end.parent_id, end.root_id, end.group_id)
        return (
            wanted.since_ms <= self.kept_ms < (wanted.until_ms or 1 << 63)
            and (not wanted.states or end.state in wanted.states)
            and (not wanted.task or matches_task_name(end.task, wanted.task))
            and wanted.queue in ("", self.origin)
            and wanted.worker in ("", end.worker)
            and wanted.key in ("", end.key)
            and wanted.error.rpartition(".")[2].lower() in ("", end.error.lower())
            and (not wanted.cause or wanted.cause == cause_of(end))
            and (not wanted.text or wanted.text.strip() in ids or _has_words(end, wanted.text))
            and wanted.task_id in ("", end.task_id, self.full_id)
            and wanted.root_id in ("", end.root_id, end.task_id)
            and wanted.group_id in ("", end.group_id)
            and wanted.parent_id in ("", end.parent_id)
            and wanted.leads_to in ("", end.group_id)
        )


def _has_words(end: TaskEnd, text: str) -> bool:
    words, searched = set(words_of(text)), searchable_text(end)
    addresses = (Phrase(each, embedded=True) for each in ADDRESS.findall(text))
    has_all = bool(words) and words <= set(words_of(searched))
    return has_all and all(each.is_in(searched) for each in addresses)


def time_error_ms(age_ms: int) -> int:
    """Return by how much two reads of a message's time can differ, because it is interpolated."""
    return max(1000, age_ms // 250)


def is_kept(place: Found) -> bool:
    return place.queue in KEPT_QUEUES and place.state == "ready"


def kept_tasks(messages: Iterable[MessageView]) -> Iterator[KeptTask]:
    """Yield those of the messages that are tasks in Celery's protocol 2."""
    return (KeptTask.of(each) for each in messages if each.task and each.task_id)


def newest_by_id(tasks: Iterable[KeptTask]) -> dict[str, KeptTask]:
    """Return the newest message of each task, by the ID that the history has for the task."""
    return {each.end.task_id: each for each in sorted(tasks, key=lambda each: each.kept_ms)}


def find_kept(client: Client, task_ids: Iterable[str]) -> dict[str, KeptTask]:
    """Look up these tasks' kept messages, as `newest_by_id` returns them."""
    found = client.find_tasks(filter(None, task_ids))
    places = (each for own in found.values() for each in own if is_kept(each))
    return newest_by_id(kept_tasks(_messages_at(client, places)))


def search_kept(client: Client, wanted: TaskFilter) -> dict[str, KeptTask]:
    """Return the lost tasks, and the failed ones if the history may lack a run that matches."""
    if wanted.task_id:
        return find_kept(client, [wanted.task_id])
    queues = KEPT_QUEUES if _may_outlive_runs(client, wanted) else (LOST_TASKS,)
    return newest_by_id(
        each for queue in queues for each in kept_tasks(messages_in(client, Selection(queue)))
    )


def lost_pages(
    client: Client, queues: Iterable[QueueStatus], preview: int = 0
) -> Iterator[list[MessageView]]:
    """Yield the lost tasks that wait in these queues for a worker to finalize them."""
    for queue in queues:
        if queue.unfinalized and not queue.exclusive:
            with suppress(NotFound):
                yield from client._lost_pages(queue.name, preview)


def awaiting_worker(client: Client, wanted: TaskFilter) -> list[KeptTask]:
    """Return matching tasks that were lost with their worker, but that no other has kept yet.

    The list of departed workers lasts only a day, but has the tasks that are being finalized.
    """
    if wanted.states and EndState.LOST not in wanted.states:
        return []
    departed = {
        Found(each.queue, each.message, ""): gone
        for gone in client.tasks.gone_workers()
        for each in gone.tasks
        if not each.task_id
    }
    waiting = chain.from_iterable(lost_pages(client, own_queues(client, having="messages")))
    tasks = {each.place._replace(state=""): each for each in kept_tasks(waiting)}
    others = kept_tasks(_messages_at(client, departed.keys() - tasks.keys()))
    tasks |= {each.place._replace(state=""): each for each in others}
    found, now_ms = [], int(time.time() * 1000)
    for place, task in tasks.items():
        worker, at_ms = (gone.worker, gone.at_ms) if (gone := departed.get(place)) else ("", now_ms)
        end = replace(task.end, state=EndState.LOST, error=CRASH_ERROR, worker=worker)
        found.append(task._replace(kept_ms=at_ms, origin=place.queue, end=end))
    return [each for each in found if each.matches(wanted)]


def queues_of_unkept(client: Client, task_ids: Iterable[str]) -> list[str]:
    """Return the queues in which these tasks are lost, but wait for a worker to keep them."""
    found = client.find_tasks(task_ids).values()
    places = (each for own in found for each in own if each.state == "ready" and not is_kept(each))
    return sorted({each.queue for each in _messages_at(client, places) if each.lost})


def _may_outlive_runs(client: Client, wanted: TaskFilter) -> bool:
    """Return whether `celery.failed`, which can be long, is older than the history."""
    queue = next(iter(own_queues(client, FAILED_TASKS)), None)
    if queue is None or not (queue.ready or queue.is_partial):
        return False
    now_ms, size = int(time.time() * 1000), client.tasks.size()
    oldest_ms = 0 if queue.is_partial else now_ms - int((queue.oldest_age_s or 0) * 1000)
    complete_ms = max(complete_since(size)[1], now_ms - size.keep_ms)
    return max(oldest_ms, wanted.since_ms) < complete_ms + SLACK_MS


def _messages_at(
    client: Client, places: Iterable[Found], preview: int = 0
) -> Iterator[MessageView]:
    for queue, own in _by_queue(places):
        with suppress(NotFound):
            yield from messages_by_id(client, queue, own, preview)


def read_contents(client: Client, places: Iterable[Found]) -> Iterator[tuple[Found, Content]]:
    """Yield the whole messages that are still in these places, a few megabytes at a time."""
    for queue, own in _by_queue(places):
        with suppress(NotFound):
            for id, payload in client._read_payloads(queue, own):
                yield own[id], content_of(payload)


def _by_queue(places: Iterable[Found]) -> Iterable[tuple[str, dict[int, Found]]]:
    by_queue: dict[str, dict[int, Found]] = {}
    for place in places:
        by_queue.setdefault(place.queue, {})[place.id] = place
    return by_queue.items()


def read_previews(client: Client, places: Iterable[Found]) -> Iterator[tuple[Found, Content]]:
    """Like `read_contents`, but truncate a body if its links are known without the rest."""
    unknown = []
    for each in _messages_at(client, places, PREVIEW_MAX):
        place = Found(each.queue, each.id, each.state)
        if read_links(each.headers, each.body, each.properties).is_known:
            yield place, Content(each.properties, each.headers, each.body.encode())
        else:
            unknown.append(place)
    yield from read_contents(client, unknown)


# --- claims -------------------------------------------------------------------------------


class RetryClaim(msgspec.Struct, frozen=True):
    """A record in the result store: a kept message is being retried under this ID."""

    task_id: str
    at_ms: int


def own_retry_id(place: Found, task_id: str) -> str:
    """Return the ID for the retry of a kept message whose run is not in the history."""
    return str(uuid5(_NAMESPACE, ascii((place.queue, place.id, task_id))))


def note_id(task_id: str) -> str:
    """Return the name under which the latest retry of a kept task is recorded."""
    return str(uuid5(_NAMESPACE, ascii(task_id)))


def read_claims(client: Client, own_ids: Iterable[str]) -> dict[str, RetryClaim]:
    """Return the claims on kept messages, which are named by their `own_retry_id`."""
    ids = list(own_ids)
    stored = client.results.get_many(CLAIM_KEY + id for id in ids)
    claims = zip(ids, (decode_or_none(each, RetryClaim) for each in stored), strict=True)
    return {id: claim for id, claim in claims if claim is not None}


def store_claims(client: Client, wishes: Mapping[str, str]) -> dict[str, RetryClaim]:
    """Claim kept messages for new task IDs. Return the claims that existed already."""
    now_ms = int(time.time() * 1000)
    puts = {
        id: client.results.put_nowait(
            CLAIM_KEY + id,
            msgspec.json.encode(RetryClaim(new_id, now_ms)),
            ttl=CLAIM_TTL_S,
            final=True,
        )
        for id, new_id in wishes.items()
    }
    return read_claims(client, [id for id, put in puts.items() if not put.wait()])


def delete_claims(client: Client, own_ids: Iterable[str]) -> None:
    client.results._delete_many(CLAIM_KEY + id for id in own_ids)
