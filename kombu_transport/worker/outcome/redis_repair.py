"""Completes a chord in Celery's Redis result backend once its failed parts have been retried.

Celery keeps the results of a failed chord, and deletes only its size. A successful retry replaces
its part's failure among those results. If that was the last failure and the chord has ended, the
retry restores the size and counts the part again, so that Celery sends the body as usual.

A retry's message does not have the body, so each part that fails stores it in a hash, together
with a field for its own position.
"""

import logging
import time
from contextlib import suppress
from typing import Any, Final

from celery import states
from celery.app.task import Context
from kombu.utils.encoding import bytes_to_str

from broker.errors import Refused
from broker.tasks.model.chord_keys import CHORD_KEY, OPEN, PREFIXED, REPAIR
from broker.tasks.model.links import REPAIRS_PART, body_summaries, mark_chord_parts
from broker.tasks.model.workflows import tasks_in
from kombu_transport.publishing.broker_requests import with_broker
from kombu_transport.publishing.chord_sends import SEND_ID

logger = logging.getLogger(__name__)

RECOUNT_S: Final = 0.5
MARKER_S: Final = 30 * 86_400.0
"""How long the cluster records that a chord is repairable, if its results never expire."""

_BODY: Final = "body"
_FAILED: Final = ".raftmq-failed"
_PART: Final = "part:"
_NO_INDEX: Final = "+inf"  #: Celery's score for a part without a position

_REPLACE: Final = """
if ARGV[3] == '1' then
    local score = redis.call('ZSCORE', KEYS[1], ARGV[1])
    if score then
        redis.call('ZADD', KEYS[1], score, ARGV[2])
        redis.call('ZREM', KEYS[1], ARGV[1])
    end
elseif redis.call('LINSERT', KEYS[1], 'BEFORE', ARGV[1], ARGV[2]) > 0 then
    redis.call('LREM', KEYS[1], 1, ARGV[1])
end
"""
_REOPEN: Final = """
if redis.call('EXISTS', KEYS[1]) == 1 and redis.call('SET', KEYS[2], ARGV[1], 'NX') then
    redis.call('DEL', KEYS[3])
end
"""


def note_failed_part(backend: Any, request: Any) -> None:
    """Store what a retry of a part needs. Call it before the part's failure is counted."""
    key, index = _key(backend, request.group), request.group_index
    fields = {
        _BODY: backend.encode(request.chord),
        f"{_PART}{request.id}": _NO_INDEX if index is None else index,
    }
    with backend.client.pipeline() as writes:
        writes.hset(key, mapping=fields)
        if backend.chord_expires:
            writes.expire(key, backend.chord_expires)
        writes.execute()

    def mark_repairable(client: Any) -> None:
        ttl = backend.chord_expires or MARKER_S
        for id, links in body_summaries(request.group, request.chord).items():
            client.results.put(CHORD_KEY + id + REPAIR + PREFIXED, links, ttl=ttl)
        client.results.put(_open_marker(request.group), b"", ttl=ttl)
        if backend.client.exists(_key(backend, request.group, _FAILED)):  # it is counted again
            client.results.delete(_open_marker(request.group))

    with suppress(Refused):  # it only tells `raftmq task retry` what to predict
        with_broker(backend.app, mark_repairable)


def note_failed_chord(backend: Any, group_id: str) -> None:
    """Record that a chord has failed. Call it before its errbacks run.

    Its missing size does not show that, because it has none until its last part is sent.
    """
    backend.client.set(_key(backend, group_id, _FAILED), b"", ex=backend.chord_expires or None)
    with suppress(Refused):  # then it could not be written either
        with_broker(backend.app, lambda client: client.results.delete(_open_marker(group_id)))


def repair_redis_chord(backend: Any, request: Any, result: Any) -> None:
    """Repair a chord if this successful task is an operator's retry of one of its parts."""
    match getattr(request, REPAIRS_PART, None):
        case [str(group_id), str(part_id)] if hasattr(backend, "_chord_zset"):
            _Repair(backend, group_id, part_id, result).run()


def read_progress(backend: Any, group_id: str) -> tuple[int, bytes | None, int]:
    """Return the number of a chord's counted parts, its size, and the number of added parts."""
    parts, size, added = (_key(backend, group_id, suffix) for suffix in (".j", ".s", ".t"))
    with backend.client.pipeline() as reads:
        count_parts = reads.zcard if backend._chord_zset else reads.llen
        count, size, added = count_parts(parts).get(size).get(added).execute()
    return count, size, int(added or 0)


def _key(backend: Any, group_id: str, suffix: str = ".raftmq-repair") -> Any:
    return backend.get_key_for_group(group_id, suffix)


def _open_marker(group_id: str) -> str:
    return f"{CHORD_KEY}{group_id}{REPAIR}{OPEN}"


class _Repair:
    """Each step is safe to repeat, and to run at the same time as the chord's other parts."""

    def __init__(self, backend: Any, group_id: str, part_id: str, result: Any) -> None:
        self._backend, self._client = backend, backend.client
        self._group_id, self._part_id, self._result = group_id, part_id, result
        self._own_key, self._failed = _key(backend, group_id), _key(backend, group_id, _FAILED)
        self._parts, self._size, self._claim = (
            backend.get_key_for_group(group_id, each) for each in (".j", ".s", ".c")
        )

    def run(self) -> None:
        backend, client, field = self._backend, self._client, _PART + self._part_id
        body, index = client.hmget(self._own_key, _BODY, field)
        if body is None:
            return  # the group has no body, or its chord has completed or expired
        if client.exists(backend.get_key_for_group(self._group_id)):
            # A header that contains groups is joined from its tasks' stored results.
            backend.store_result(self._part_id, self._result, states.SUCCESS)
        self._replace_failures(self._members(index or _NO_INDEX))
        client.hdel(self._own_key, field)
        if client.hlen(self._own_key) > 1:
            return
        # Parts that an earlier release has counted have no field, and a header can repeat an ID.
        if not self._replace_failures(self._members()):
            self._complete(backend.decode(body))

    def _members(self, score: Any = None) -> list[bytes]:
        if not self._backend._chord_zset:
            return list(self._client.lrange(self._parts, 0, -1))
        return list(self._client.zrangebyscore(self._parts, score or "-inf", score or "+inf"))

    def _replace_failures(self, members: list[bytes]) -> bool:
        """Replace this part's failures among `members`, and return whether they have others."""
        backend, has_others = self._backend, False
        value = backend.encode_result(self._result, states.SUCCESS)
        success = backend.encode([1, self._part_id, states.SUCCESS, value])
        for member in members:
            _, task_id, state, _ = backend.decode(member)
            if state in states.PROPAGATE_STATES and task_id == self._part_id:
                is_ordered = int(bool(backend._chord_zset))
                self._client.eval(_REPLACE, 1, self._parts, member, success, is_ordered)
            else:
                has_others |= state in states.PROPAGATE_STATES
        return has_others

    def _complete(self, body: Any) -> None:
        """Send the body, unless other parts are unfinished, the last of which then sends it."""
        mark_chord_parts(tasks_in(body))  # any enclosing chord has failed too
        if send_id := body["options"].get(SEND_ID):
            body["options"][SEND_ID] = send_id + REPAIR  # its errbacks may have used the step IDs
        is_reopened = False
        while True:
            count, size, added = read_progress(self._backend, self._group_id)
            if not count or (size is None and is_reopened):
                self._client.delete(self._own_key, self._failed)
                return
            if size is not None and count != int(size) + added:
                return
            if size is None:
                if not self._client.exists(self._failed):
                    return
                keys = self._parts, self._size, self._claim
                self._client.eval(_REOPEN, len(keys), *keys, count - added)
                is_reopened = True
            if not self._count_again(body):
                return
            if read_progress(self._backend, self._group_id)[1] is not None:
                time.sleep(RECOUNT_S)  # another worker is finishing the chord

    def _count_again(self, body: Any) -> bool:
        """Count a part that Celery ignores as a repetition, which makes it check the chord."""
        counted = self._client.srandmember(self._backend.get_key_for_group(self._group_id, ".d"))
        if counted is None:  # the chord has just completed
            return False
        task_id, _, index = bytes_to_str(counted).rpartition(":")
        part = Context(id=task_id, group=self._group_id, group_index=index, chord=body)
        self._backend.on_chord_part_return(part, states.SUCCESS, None)
        return True
