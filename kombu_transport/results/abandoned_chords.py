"""Fails the chords that no task will complete, as after a part has raised `Ignore`.

A chord is *idle* while no part is counted and no message leads to it, and it is *abandoned* once it
has been idle for `result_chord_expires`. Twice in that time, one of the workers *sweeps*: it lists
the open chords, and scans the queues until it has found a message for each.

A scan is not atomic, so it could miss a workflow that keeps moving between shards. It therefore
reads the newest messages several times, and three consecutive sweeps must agree.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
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
from broker.task_model.chord_keys import WATCH_KEY
from broker.wire.live_tasks import ScanChords, ScannedChords
from broker.wire.results import FoundChords, ListChords
from kombu_transport.results.chord_repair import KEEP_S, end_unless_claimed
from kombu_transport.results.chord_watch import VHOST_CHARACTERS, ChordWatch, watch_prefix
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
        self._watch_prefix = watch_prefix(backend.broker_vhost)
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
        self._drop_awaited(groups)
        stored = results.get(self._idle_key)
        earlier = _decode_idle(stored) if stored else {}
        idle: dict[bytes, int] = {}  # a chord and its count -> the periods for which it was idle
        for group in groups:
            self._count_pages(1 / READS_PER_PAGE)
            progress = results.chord_progress(self._chord_prefix + group)
            name = blake2b(ascii((group, progress)).encode(), digest_size=8).digest()
            periods = earlier.get(name, -1) + 1
            is_due = periods * self._period >= self._ttl
            if not (is_due and self._end(group, progress, periods)) and len(idle) < IDLE_MAX:
                idle[name] = periods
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

    def _end(self, group: str, progress: Any, periods: int) -> bool:
        """Fail or clean up an idle chord, and return False if it must stay."""
        backend, key = self._backend, self._chord_prefix + group
        watch, is_open = ChordWatch(backend, key), progress is not None and not progress.ended
        if (stored := watch.read()) is None:
            # A part that outlives its chord's tombstone starts a chord without a size. One with a
            # size is from an earlier client, and expires.
            if is_open and progress.size is None:
                end_unless_claimed(backend, key)
            return True
        if periods * self._period < stored[0].ttl:
            return False
        if is_open:
            try:
                body = watch.body(*stored)
            except (ContentDisallowed, DecodeError) as error:
                logger.error("chord %r is abandoned, but its body is unreadable: %s", group, error)
                return False
            if not self._fail(group, key, body, stored[0].headers):
                return False
        watch.delete()
        return True

    def _fail(self, group: str, key: str, body: Any, headers: dict[str, Any]) -> bool:
        """Fail a chord, and return False if another worker is finishing it."""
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
        end_unless_claimed(backend, key)
        return True

    def _request(self, group: str, headers: dict[str, Any]) -> Any:
        """Stand in for the last part, in whose tenant the errbacks would have run."""
        app = self._backend.app
        task, context = app.tasks["celery.chord"], Context(headers, headers=headers)
        return SimpleNamespace(
            app=app, task=task, name=task.name, id=group, _context=context, request_dict=headers
        )
