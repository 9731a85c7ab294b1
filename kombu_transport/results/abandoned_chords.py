"""Ends the chords that no task will complete, as after a part has raised `Ignore`.

A chord is *idle* while no part is counted and no message leads to it, and it is *abandoned* once it
has been idle for `result_chord_expires`. Twice in that time, one of the workers *sweeps*: it lists
the open chords, and scans the queues until it has found a message for each.

An abandoned chord fails only if a worker has noted for each missing part that it raised `Ignore`.
Any other may have succeeded: its parts were dismissed, or its sender got an error and sent another
chord. Errbacks could undo that work, so such a chord is only deleted.

A scan is not atomic, so it could miss a workflow that keeps moving between shards. It therefore
reads the newest messages several times, and three consecutive sweeps must agree.
"""

import logging
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from operator import methodcaller
from types import SimpleNamespace
from typing import Any, Final

import msgspec
from celery import states
from celery.app.task import Context
from celery.exceptions import ChordError
from kombu.exceptions import ContentDisallowed, DecodeError

from broker.errors import PreconditionFailed
from broker.tasks.model.chord_keys import WATCH_KEY, retried_key
from broker.tasks.model.workflows import own_tasks
from broker.wire.live_tasks import ScanChords, ScannedChords
from broker.wire.results import FoundChords, ListChords
from kombu_transport.results.chord_repair import KEEP_S, ChordRepair, end_unless_claimed
from kombu_transport.results.chord_watch import (
    OWNER_FIELD,
    VHOST_CHARACTERS,
    ChordWatch,
    Ignored,
    Notes,
)
from kombu_transport.runtime.client import link_of_app
from kombu_transport.worker.finalizing.callback_context import task_context
from kombu_transport.worker.step_keys import body_steps

logger = logging.getLogger(__name__)

PASSES: Final = 10
"""Number of times that a scan reads to the end of each shard before it gives up on a chord."""
REST_S: Final = 0.2
"""Minimum time until the next sweep for each full page that one reads, in about 5 ms.

This bounds the cost of a long backlog if `result_expires` is short.
"""
READS_PER_PAGE: Final = 10
IDLE_MAX: Final = 200_000
"""Maximum number of idle chords that are tracked. The others wait until those have failed."""
ABANDONED_PART: Final = "abandoned"

_decode_idle: Final = msgspec.msgpack.Decoder(dict[bytes, int]).decode


class ChordSweep:
    """One sweep for the application of a backend, whose chords must have a time to live."""

    def __init__(self, backend: Any) -> None:
        self._backend, self._ttl = backend, backend._chord_ttl()
        self._period = self._rest = backend.sweep_period
        self._chord_prefix = backend.get_key_for_chord("-")[:-1]
        self._watch_prefix = backend.watch_prefix
        self._turn_key = f"{self._watch_prefix}{self._chord_prefix}sweep-{self._period:g}"
        self._idle_key = f"{self._turn_key}-idle"
        self._pages = 0.0

    def run_if_due(self) -> None:
        """Sweep, unless a worker has started to within the period. Raises the client's errors."""
        results = self._backend.client.results
        if results.get(self._turn_key) is None and results.put(
            self._turn_key, b"", ttl=self._period, final=True
        ):
            try:
                self._run()
            except PreconditionFailed as error:  # the chords stay open until the upgrade ends
                logger.info("cannot search for abandoned chords: %s", error)

    def _run(self) -> None:
        results, groups = self._backend.client.results, self._open_groups()
        unawaited = dict(groups)
        self._drop_awaited(unawaited)
        stored = results.get(self._idle_key)
        earlier = _decode_idle(stored) if stored else {}
        idle: dict[bytes, int] = {}  # a chord and its count -> the periods for which it was idle
        left: list[tuple[str, Any, bytes]] = []
        for group in groups:
            self._count_pages(1 / READS_PER_PAGE)
            progress = results.chord_progress(self._chord_prefix + group)
            notes = self._maintain(group, progress)
            if group not in unawaited or len(idle) >= IDLE_MAX:
                continue
            name = blake2b(ascii((group, progress)).encode(), digest_size=8).digest()
            idle[name] = periods = earlier.get(name, -1) + 1
            if periods * self._period < max(self._ttl, notes.sent.ttl if notes.sent else 0):
                continue
            if not self._must_fail(progress, notes):
                left.append((group, progress, name))
            elif self._fail(group, notes):
                del idle[name]
        for group, progress, name in left:  # last, because a failed chord counts in an outer one
            if results.chord_progress(self._chord_prefix + group) == progress:
                self._delete(group, progress)
            del idle[name]
        if idle or stored:
            ttl = max(KEEP_S, self._ttl) + 2 * self._rest
            results.put(self._idle_key, msgspec.msgpack.encode(idle), ttl=ttl)

    def _count_pages(self, pages: float) -> None:
        self._pages += pages
        if (rest := REST_S * self._pages) > self._rest:
            self._rest = 2 * rest
            self._backend.client.results.put(
                self._turn_key, b"", ttl=self._rest, final=True, unless_final=False
            )

    def _open_groups(self) -> dict[str, None]:
        """Return the IDs of the open chords, except for those of another virtual host's tasks."""
        own: dict[str, None] = {}
        others: set[str] = set()
        for key in self._open_keys():
            is_watch = key.startswith(WATCH_KEY)
            chord_key = key[len(WATCH_KEY) + VHOST_CHARACTERS :] if is_watch else key
            if chord_key.startswith(self._chord_prefix):
                group = chord_key.removeprefix(self._chord_prefix)
                if is_watch and not key.startswith(self._watch_prefix):
                    others.add(group)
                else:
                    own[group] = None
        return {group: None for group in own if group not in others}

    def _open_keys(self) -> Iterator[str]:
        shard, shards, start = 1, 1, 0
        while shard <= shards:
            self._count_pages(bool(start))
            answer = self._backend.client.call(partial(ListChords, shard=shard, start=start), None)
            page = msgspec.convert(answer, FoundChords)
            yield from page.keys
            shards = page.shards
            shard, start = (shard + 1, 0) if page.next is None else (shard, page.next)

    def _drop_awaited(self, groups: dict[str, None]) -> None:
        """Remove the chords that a message leads to."""
        if not groups:
            return
        client = link_of_app(self._backend.app, "spare").client()
        shards = msgspec.convert(client.call(ListChords, None), FoundChords).shards
        cursors = {shard: ScannedChords([], 0, 0, False) for shard in range(1, shards + 1)}
        for _ in range(PASSES):
            unfinished = list(cursors)
            for shard in unfinished:  # which grows, so that a long shard does not delay the others
                after, span = cursors[shard].after, cursors[shard].span
                answer = client.call(partial(ScanChords, shard=shard, after=after, span=span), None)
                step = cursors[shard] = msgspec.convert(answer, ScannedChords)
                for group in step.groups:
                    groups.pop(group, None)
                if not groups:
                    return
                if not step.is_complete:
                    self._count_pages(1)
                    unfinished.append(shard)

    def _maintain(self, group: str, progress: Any) -> Notes:
        """Renew an open chord's watch, and return it with only the ignored tasks that still count.

        Results expire, so each sweep looks for those that have been stored from outside.
        """
        backend, key = self._backend, self._chord_prefix + group
        notes = (watch := ChordWatch(backend, key)).read()
        if not (notes.exist and _is_open(progress)):
            return notes
        watch.renew()
        if notes.ignored:
            cluster, left = link_of_app(backend.app, "spare").client().io_thread().core.cluster, []
            is_body_done = self._is_body_done(watch, notes)
            counted = {str(part[1]) for part in self._parts(key)}
            for note in notes.ignored:
                # Since the backup, a restored chord may have been completed from outside.
                if note.cluster == cluster and counted.isdisjoint(note.parts.values()):
                    self._count_pages(1 / READS_PER_PAGE)
                    if is_body_done or self._is_dealt_with(group, note):
                        watch.excuse(note)
                    else:
                        left.append(note)
            notes.ignored = left
        return notes

    def _parts(self, key: str) -> Iterator[Any]:
        for value in self._backend.ensured(methodcaller("chord_values", key)):
            with suppress(ContentDisallowed, DecodeError):  # or no sweep would get past it
                yield self._backend.decode(value)

    def _is_body_done(self, watch: ChordWatch, notes: Notes) -> bool:
        """Return whether the body was run or revoked without waiting for the chord."""
        assert notes.body is not None
        try:
            tasks = own_tasks(watch.body(*notes.body))
        except ContentDisallowed, DecodeError:
            return False
        states_now = (self._state_of(task["options"]["task_id"]) for task in tasks)
        return not states.READY_STATES.isdisjoint(states_now)

    def _is_dealt_with(self, group: str, note: Ignored) -> bool:
        """Return whether an ignored task or its part has succeeded, or has been retried."""
        ids = list({note.task_id, *note.parts.values()})
        broker = link_of_app(self._backend.app, "spare").client()
        if broker.results.get(retried_key(note.task_id)) is not None:
            return True
        is_repaired = bool(ChordRepair(self._backend, group).offers(ids))
        return is_repaired or states.SUCCESS in map(self._state_of, ids)

    def _state_of(self, task_id: str) -> Any:
        with suppress(ContentDisallowed, DecodeError):
            return self._backend.get_task_meta(task_id, cache=False)["status"]
        return states.SUCCESS  # when in doubt, no errback runs

    def _must_fail(self, progress: Any, notes: Notes) -> bool:
        ignored = {part for note in notes.ignored for part in note.parts}
        if not (ignored and _is_open(progress) and progress.size):
            return False
        return bool(progress.count + len(ignored) >= progress.size)

    def _delete(self, group: str, progress: Any) -> None:
        """Delete an idle chord without any consequence, unless it is another application's."""
        backend, key = self._backend, self._chord_prefix + group
        has_watch = (watch := ChordWatch(backend, key)).read().exist
        if _is_open(progress):
            # A part that outlives its chord's tombstone starts a chord without a size.
            owners = (
                each[0].get(OWNER_FIELD) for each in self._parts(key) if type(each[0]) is dict
            )
            if not (has_watch or progress.size is None or self._watch_prefix in owners):
                return
            logger.warning("chord %r is abandoned, so neither its body nor its errbacks run", group)
            backend.ensured(methodcaller("chord_start", key, None, self._ttl))
            end_unless_claimed(backend, key)
        elif has_watch and progress is not None:  # its worker may not have shortened `NEVER_S`
            backend.ensured(methodcaller("delete", key))
        if has_watch:
            watch.delete()

    def _fail(self, group: str, notes: Notes) -> bool:
        """Fail a chord, and return False if it must stay."""
        backend, key = self._backend, self._chord_prefix + group
        watch = ChordWatch(backend, key)
        assert notes.body is not None
        try:
            body, headers = watch.body(*notes.body), notes.body[0].headers
        except (ContentDisallowed, DecodeError) as error:
            logger.error("chord %r is abandoned, but its body is unreadable: %s", group, error)
            return False
        is_ended = self._end_with_error(group, key, body, headers)
        if is_ended:
            watch.delete()
        return is_ended

    def _end_with_error(self, group: str, key: str, body: Any, headers: dict[str, Any]) -> bool:
        """Call the errbacks, and return False if another worker is finishing the chord."""
        backend = self._backend
        error = ChordError(
            f"Chord {group} was abandoned: no part has finished for {self._ttl:g} s, and no task "
            "that could complete it is queued or running"
        )
        # Once a failed part is counted, no worker can send the body.
        value = backend.encode_part(key, ABANDONED_PART, states.FAILURE, error)
        progress = backend.ensured(methodcaller("chord_part", key, ABANDONED_PART, value))
        is_complete = progress.size is not None and progress.count >= progress.size
        if progress.ended or (is_complete and not progress.claimed):
            return False
        logger.error("%s", error)
        if body is not None:
            with task_context(self._request(group, headers)), body_steps(key, body, None):
                try:
                    raise error
                except ChordError:  # Celery reads the traceback from the stack
                    backend.chord_error_from_stack(body, error)
        backend.ensured(methodcaller("chord_part", key, ABANDONED_PART, b"", ttl=self._ttl))
        end_unless_claimed(backend, key)
        return True

    def _request(self, group: str, headers: dict[str, Any]) -> Any:
        """Stand in for the last part, in whose tenant the errbacks would have run."""
        app = self._backend.app
        task, context = app.tasks["celery.chord"], Context(headers, headers=headers)
        return SimpleNamespace(
            app=app, task=task, name=task.name, id=group, _context=context, request_dict=headers
        )


def _is_open(progress: Any) -> bool:
    return progress is not None and not progress.ended
