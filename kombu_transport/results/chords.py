"""Chord support: counting finished header tasks and sending the body.

1. Each finished header task reports its result (a *part*) with `chord_part`.
2. The worker that reports the last part gets the *claim*, the exclusive right to finish the chord.
3. That worker reads the parts and sends the body, or calls the errbacks if a part failed.
4. It then deletes the chord with `chord_end`.

The cluster counts a part and grants the claim in a single command, so a redelivered header task
counts once and only one worker sends the body. If that worker crashes before `chord_end`, the claim
is released when its session expires. The task is then redelivered, and the next worker gets the
claim. The queue drops the body if it has been sent before. A worker that was only cut off has lost
the claim without knowing, and the chord may have ended by the time that it reads the parts.

If RaftMQ is the broker too, an open chord does not expire; see `chord_watch.py`.
"""

import logging
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from functools import cached_property, partial
from operator import methodcaller
from typing import TYPE_CHECKING, Any

from celery import maybe_signature, states
from celery._state import get_current_worker_task
from celery.exceptions import BackendStoreError, ChordError, Reject
from celery.result import GroupResult, allow_join_result, result_from_tuple
from kombu.utils.encoding import str_to_bytes

from broker.client.result_watches import KEYS_PER_OPERATION
from broker.client.session.checks import chunked
from broker.errors import (
    ContentTooLarge,
    ResourceExhausted,
    StorageFull,
    Unavailable,
)
from broker.tasks.model.chord_keys import KEY_FIELD
from broker.tasks.model.links import REPAIRS_PART, mark_chord_parts
from broker.tasks.model.workflows import ids_led_to, tasks_in
from broker.wire.queues import DEATHS
from kombu_transport import errors
from kombu_transport import url as urls
from kombu_transport.config.options import BEYOND_GRACE_S
from kombu_transport.publishing.chord_sends import IS_NESTED
from kombu_transport.publishing.retries import is_temporary
from kombu_transport.publishing.steps import current_steps
from kombu_transport.results.abandoned_chords import ChordSweep
from kombu_transport.results.chord_repair import KEEP_S, ChordRepair, end_unless_claimed
from kombu_transport.results.chord_watch import (
    NEVER_S,
    OWNER_FIELD,
    ChordWatch,
    is_watched,
    watch_prefix,
)
from kombu_transport.results.consumer import leaf_results
from kombu_transport.results.states import StoredState
from kombu_transport.results.unconfirmed import GOES_AHEAD, UnconfirmedWrites
from kombu_transport.runtime.canceled_workflows import is_any_canceled
from kombu_transport.runtime.retry_policy import SpaceWait
from kombu_transport.runtime.shutdown import is_draining
from kombu_transport.runtime.thread_state import as_current_task
from kombu_transport.runtime.which_broker import has_raftmq_transport
from kombu_transport.worker.canvas.follow_ups import send_follow_up
from kombu_transport.worker.outcome.soft_limits import ignoring_soft_limit
from kombu_transport.worker.outcome.unsent_steps import (
    MAY_END_CHORD,
    MAY_WAIT_FOR_CHORD,
    ChordBlocked,
    Unreported,
    revoke_body,
)
from kombu_transport.worker.step_keys import body_steps

logger = logging.getLogger(__name__)

CLAIM_RETRY_S = 0.5
"""Seconds between attempts to take over the completion of a chord from a crashed worker."""

CLAIM_BEYOND_S = BEYOND_GRACE_S
"""Seconds beyond the session grace period after which a crashed worker's claim is overdue."""

LAST_PARTS = 64
FAR_FROM_END_S = 0.05
"""Seconds in which a chord that lacks more than `LAST_PARTS` parts is assumed not to end."""

CHORD_OPTIONS: ContextVar[dict[str, Any]] = ContextVar("raftmq_chord_options")
"""The options of the chord being sent, such as its retry policy. `set_chord_size` receives none."""

_PART_LIMIT = "(parts_per_chord_max)"
"""Marks the one rejection with code 506 that lasts as long as the chord."""
_ABORTED = "-aborted"
"""Follows a chord's key in the key that names the part that aborts the chord."""


class _AlreadyEnded(Exception):
    """Another worker has taken over the claim, and has ended the chord."""


class _Canceled(Exception):
    """The chord's workflow is canceled, so it needs neither its values nor a repair."""


class ChordMixin:
    """Mixin that implements the result backend's chord methods."""

    counts_parts_once = True  #: reporting a part is idempotent
    _far_from_end: tuple[Any, float] = (None, 0)  #: a chord's ID, and until when that holds

    if TYPE_CHECKING:
        app: Any
        link: Any
        expires: float | None
        encode: Callable[[Any], str | bytes]
        decode: Callable[[Any], Any]
        encode_result: Callable[[Any, str], Any]
        exception_to_python: Callable[[Any], Any]
        get_key_for_chord: Callable[[Any], str]
        chord_error_from_stack: Callable[..., Any]
        _save_group: Callable[[Any, Any], Any]
        get_key_for_group: Callable[[Any], str]
        get_key_for_task: Callable[..., str]
        prepare_expires: Callable[..., float | None]
        meta_from_decoded: Callable[[Any], Any]
        settle: Callable[[], None]
        unconfirmed: UnconfirmedWrites

        def ensured[T](self, act: Callable[[Any], T]) -> T: ...

        def _while_sending[T](self, key: str, act: Callable[[Any], T]) -> T: ...

        def _keep_session(self) -> None: ...

    # --- expiry ---------------------------------------------------------------------------

    @cached_property
    def broker_vhost(self) -> str | None:
        """The virtual host of the application's tasks, or None with another broker.

        Raises the errors of an invalid broker setting, because a guess would be cached.
        """
        # A producer need not have the library of another transport.
        with suppress(ImportError), self.app.connection_for_read() as connection:
            if has_raftmq_transport(connection):
                return urls.address_of(connection, password="").vhost
        return None

    @cached_property
    def watch_prefix(self) -> str:
        return watch_prefix(self.broker_vhost or "")

    @property
    def sweep_period(self) -> float:
        """Seconds between two searches for abandoned chords, or 0 if chords never expire."""
        return self._chord_ttl() / 2

    def sweep_chords(self) -> None:
        ChordSweep(self).run_if_due()

    def note_ignored(
        self, group_id: str, body: Any, task_id: str, parts: dict[str, str], cluster: str
    ) -> None:
        """Let a sweep fail a chord for the parts that an ignored task leads to."""
        if is_watched(body) and self.sweep_period and self.broker_vhost is not None:
            watch = ChordWatch(self, self.get_key_for_chord(group_id))
            watch.note_ignored(body, task_id, parts, cluster)

    def _open_ttl(self) -> float:
        """Return the time to live of a chord that this process sends."""
        return self._chord_ttl() if self.broker_vhost is None else 0

    # --- chord size -----------------------------------------------------------------------

    def set_chord_size(self, group_id: Any, chord_size: int) -> None:
        """Store the number of header tasks, which is known once Celery has created them all."""
        key, ttl = self.get_key_for_chord(group_id), self._open_ttl()
        if (steps := current_steps()) is not None and group_id in steps.repeated_chords:
            progress = self._while_sending(key, methodcaller("chord_progress", key))
            if progress is not None and progress.size:  # or this would restart or claim the chord
                return
        self._while_sending(key, lambda results: results.chord_start(key, chord_size, ttl))

    def add_to_chord(self, chord_id: Any, result: Any) -> None:
        """Add a part to a running chord. Called from one of the chord's header tasks."""
        key, part = self.get_key_for_chord(chord_id), str(result.id)
        self.ensured(lambda results: results.chord_grow(key, part))

    def apply_chord(self, header_result_args: Any, body: Any, **kwargs: Any) -> None:
        """Prepare the stored state of a chord before its header is sent."""
        group_id, parts = header_result_args
        CHORD_OPTIONS.set(getattr(body, "options", {}))
        self._restart_if_ended(group_id, parts)
        # Save a header that contains groups, because the body must receive nested lists. Skip
        # generator headers, because iterating over one would create all of its tasks now.
        header = None
        if type(parts) in (list, tuple) and any(isinstance(part, GroupResult) for part in parts):
            self._save_group(group_id, header := self.app.GroupResult(group_id, parts))
        if is_watched(body):
            if header is not None:
                body.options[IS_NESTED] = True
            watch = ChordWatch(self, self.get_key_for_chord(group_id))
            watch.store(body, header, self._chord_ttl())

    _apply_chord_incr = apply_chord  # the name Celery calls if `implements_incr` is set

    def _restart_if_ended(self, group_id: Any, parts: Iterable[Any]) -> None:
        """Reset a finished chord that is being sent again with the same id.

        Otherwise its parts would be ignored as duplicates. `set_chord_size` also resets the chord,
        but Celery calls it only before the last part, when others may already have finished.
        """
        key = self.get_key_for_chord(group_id)
        progress = self._while_sending(key, lambda results: results.chord_progress(key))
        if progress is not None and (progress.ended or self._end_if_abandoned(key, progress)):
            part_ids = [str(each.id) for part in parts for each in leaf_results(part)]
            ChordRepair(self, group_id).cancel(part_ids)
            self._while_sending(key, lambda results: results.delete(key + _ABORTED))
            self._while_sending(
                key, lambda results: results.chord_start(key, None, self._open_ttl())
            )

    def _end_if_abandoned(self, key: str, progress: Any) -> bool:
        """End a complete chord that no worker has claimed, and return whether it was one.

        `set_chord_size` would otherwise get the claim, and the new parts would wait for it.
        """
        claim = methodcaller("chord_start", key, None, self._chord_ttl())
        if not (_is_stuck(progress) and self._while_sending(key, claim).claimed):
            return False
        self._while_sending(key, methodcaller("chord_end", key))
        return True

    # --- finished parts -------------------------------------------------------------------

    def on_chord_part_return(
        self, request: Any, state: str, result: Any, propagate: Any = None, **kwargs: Any
    ) -> None:
        """Count a finished header task, whatever its state. The last task finishes the chord."""
        if request.id and request.group:
            self._count_part(request, state, result)

    @ignoring_soft_limit()
    def _count_part(
        self, request: Any, state: str, result: Any, *, may_replace: bool = True
    ) -> None:
        task_id, group_id, index = request.id, request.group, request.group_index
        self._keep_session()
        part = f"{task_id}:{index}"  # a header can contain the same task id twice
        key = self.get_key_for_chord(group_id)
        ttl = self._chord_ttl()
        ttl = NEVER_S if ttl and is_watched(request.chord) else ttl
        data = self.encode_part(key, task_id, state, result)

        def report_part(results: Any) -> Any:
            return results.chord_part(key, part, data, index=index, ttl=ttl)

        def go_on(progress: Any) -> None:
            self._end_chord(progress, report_part, group_id, key, request.chord, part)

        def on_refusal(error: BackendStoreError) -> None:
            logger.error(
                "chord %r: cannot record the completion of task %s: %s", group_id, task_id, error
            )
            if isinstance(error.__cause__, ContentTooLarge | StorageFull):
                if not may_replace:
                    raise error
                self._count_part(request, states.FAILURE, error, may_replace=False)
            elif isinstance(error.__cause__, ResourceExhausted) and _PART_LIMIT in str(error):
                self._abort(key, part, request.chord, error)
            else:
                raise error

        def on_late_refusal(error: BackendStoreError) -> None:
            """Wait for a full shard, because the task has finished and cannot be redelivered."""
            wait = SpaceWait("a part of a chord")
            while _is_shard_full(error) and wait.pause(error):
                try:
                    progress = self.ensured(report_part)
                except BackendStoreError as again:
                    error = again
                else:
                    return go_on(progress)
            if _is_shard_full(error):
                return self._abort(key, part, request.chord, error)
            return on_refusal(error)

        if state != states.SUCCESS or not hasattr(request, GOES_AHEAD):
            try:
                progress = self.ensured(report_part)
            except BackendStoreError as error:
                cause = error.__cause__
                is_value_rejected = state == states.SUCCESS and isinstance(cause, ContentTooLarge)
                if is_value_rejected or isinstance(cause, StorageFull):
                    raise  # the task fails, and its failure is then counted
                on_refusal(error)
            else:
                self._note_progress(group_id, progress)
                self.settle()
                go_on(progress)
            return
        task = get_current_worker_task()  # another thread sends the body, with this as its parent

        def go_on_after_result(progress: Any) -> None:
            self.unconfirmed.settle_keys((self.get_key_for_task(task_id),))
            go_on(progress)

        def on_counted(progress: Any) -> Callable[[], None] | None:
            self._note_progress(group_id, progress)
            if progress.claimed or _is_stuck(progress):
                return partial(as_current_task(task, request)(go_on_after_result), progress)
            return None

        self.unconfirmed.send(
            f"{key}/{part}",
            len(data),
            lambda results: results.chord_part_nowait(key, part, data, index=index, ttl=ttl),
            report_part,
            on_refusal=as_current_task(task, request)(on_late_refusal),
            go_on=on_counted,
        )

    def encode_part(self, key: str, task_id: Any, state: str, result: Any) -> bytes:
        names = {KEY_FIELD: key, OWNER_FIELD: self.watch_prefix}
        value = self.encode([names, task_id, state, self.encode_result(result, state)])
        data: bytes = str_to_bytes(value)
        return data

    def _note_progress(self, group_id: Any, progress: Any) -> None:
        is_far = (progress.size or 0) - progress.count > LAST_PARTS
        self._far_from_end = (group_id, time.monotonic() + FAR_FROM_END_S) if is_far else (None, 0)

    def _may_end(self, request: Any) -> bool:
        """Return whether a task could be its chord's last, judging by the previous part's response.

        That task should send the body itself, since the next one may hold the GIL or crash.
        """
        group_id, until = self._far_from_end
        return group_id != request.group or time.monotonic() >= until

    def _abort(self, key: str, part: str, body: Any, cause: BackendStoreError) -> None:
        """Fail a chord that cannot count all of its parts.

        The cluster never grants the claim on such a chord, so the first rejected part fails it.
        """
        _check_may_end(key)
        marker, own, ttl = key + _ABORTED, str_to_bytes(part), self._chord_ttl() or KEEP_S
        self.ensured(lambda results: results.put(marker, own, ttl=ttl, final=True))
        if self.ensured(lambda results: results.get(marker)) != own:
            return
        try:
            raise ChordError(f"Join error: {cause!r}")
        except ChordError as error:  # Celery reads the traceback from the stack
            with body_steps(key, body, None):
                self.chord_error_from_stack(maybe_signature(body, app=self.app), error)
        self._release_watch(key, body, "")
        if is_watched(body):
            self.ensured(methodcaller("chord_start", key, None, self._chord_ttl()))
        self.ensured(lambda results: results.chord_end(key))

    def _release_watch(self, key: str, body: Any, part: str) -> None:
        if is_watched(body):
            ChordWatch(self, key).release(body, key, part, self._chord_ttl())

    def repair_if_retried(self, request: Any, result: Any) -> None:
        """Repair a failed chord if this successful task is an operator's retry of a failed part."""
        match getattr(request, REPAIRS_PART, None):
            case [str(group_id), str(part_id)]:
                pass
            case _ if getattr(request, "chord", None) and getattr(request, DEATHS, None):
                group_id, part_id = request.group, request.id  # a redriven dead letter
            case _:
                return
        encoded = self.encode_result(result, states.SUCCESS)
        ChordRepair(self, group_id).offer(part_id, encoded, self._chord_ttl())
        self._fill_gaps(group_id, [part_id])

    @ignoring_soft_limit()
    def _fill_gaps(self, group_id: Any, part_ids: list[str]) -> None:
        """Add retried tasks' results to a failed chord, and send the body if none are missing."""
        repair = ChordRepair(self, group_id)
        for part_id, part in repair.offers(part_ids).items():
            positions, body = repair.gap_of(part_id), repair.body()
            if not positions:
                # The chord has not failed yet. When it does, it will use the stored result.
                continue
            if body is None:
                logger.error(
                    "chord %r: the retry of task %s succeeded, but the body will not run, because "
                    "the chord's data was erased or has expired. Send the chord again",
                    group_id,
                    part_id,
                )
                repair.withdraw([part_id])
                continue
            mark_chord_parts(tasks_in(body))  # any enclosing chord has failed too
            for position in positions:

                def report_part(results: Any, position: int = position, part: bytes = part) -> Any:
                    return results.chord_part(repair.key, str(position), part, index=position)

                self._end_chord(self.ensured(report_part), report_part, group_id, repair.key, body)
            repair.withdraw([part_id])

    def _end_chord(
        self,
        progress: Any,
        report_part: Callable[[Any], Any],
        group_id: Any,
        key: str,
        body: Any,
        part: str = "",
    ) -> None:
        """Finish the chord if this worker holds the claim. `part` is empty for a repair chord.

        The worker can also take over the claim from a worker that has crashed. Outages extend that
        worker's session without limit, and no other task would send the body, so this never returns
        while the chord is claimed by another.
        """
        options = self.link.options
        ends = time.monotonic() + max(options.session_grace, options.silence_grace) + CLAIM_BEYOND_S
        while not progress.claimed and _is_stuck(progress):
            # All parts had already been counted. Either the claim holder is sending the body now,
            # or it crashed and its task was redelivered to this worker.
            if not MAY_WAIT_FOR_CHORD.get():
                raise ChordBlocked(f"another process has claimed chord {group_id}")
            if time.monotonic() >= ends:
                _raise_unless_task_can_wait(group_id)
                ends = time.monotonic() + CLAIM_BEYOND_S
            time.sleep(CLAIM_RETRY_S)
            progress = self.ensured(report_part)
        if progress.claimed:
            _check_may_end(key)
            task = self.app.current_task
            with body_steps(key, body, task.request if task else None):
                body = maybe_signature(body, app=self.app)
                self._finish(group_id, key, body, progress.count, part)

    def _finish(self, group_id: Any, key: str, body: Any, count: int, part: str = "") -> None:
        gaps: list[str] = []
        try:
            values = self._header_values(group_id, key, body, count, gaps)
        except _AlreadyEnded:
            return
        except _Canceled:
            revoke_body(self, body)
        except ChordError as error:
            logger.exception("chord %r: a header task failed", group_id)
            self.chord_error_from_stack(body, error)
        except Exception as error:
            # The type does not suffice, because a join raises the stored errors of the header.
            if isinstance(error.__cause__, Unavailable):
                _raise_if_part_can_return(error)
            logger.exception("chord %r: cannot collect the results of its header", group_id)
            self._fail_unless_ended(key, body, f"Join error: {error!r}")
        else:
            try:
                send_follow_up(self.app, body.delay, values)
            except Exception as error:
                if is_temporary(self.app, error) and not errors.is_exhausted(error):
                    _raise_if_part_can_return(error)
                logger.exception("chord %r: cannot send its body", group_id)
                self._fail_unless_ended(key, body, f"Callback error: {error!r}")
        if part:
            self._release_watch(key, body, part)
        # If the process is killed before this point, the claim expires with its session.
        end_unless_claimed(self, key)
        if gaps:
            # A retry may have finished before the repair chord was stored.
            self._fill_gaps(group_id, gaps)

    def _fail_unless_ended(self, key: str, body: Any, reason: str) -> None:
        """Fail a chord for this worker's own error, unless another worker has finished it."""
        progress = self.ensured(methodcaller("chord_progress", key))
        if progress is None or not progress.ended:
            self.chord_error_from_stack(body, ChordError(reason))

    def _header_values(
        self, group_id: Any, key: str, body: Any, count: int, gaps: list[str]
    ) -> list[Any]:
        """Return the results of the `count` parts in order, or raise `ChordError` if one failed.

        If the chord is repairable, the ids of its failed parts are appended to `gaps`.
        """
        if is_any_canceled(self.app, ids_led_to("", "", {"chord": body})):
            progress = self.ensured(methodcaller("chord_progress", key))
            raise _AlreadyEnded if progress is None or progress.ended else _Canceled
        saved = self._saved_header(group_id, key, body)
        if saved is None:
            parts = self.ensured(lambda results: results.chord_values(key))
            if len(parts) < count:
                raise _AlreadyEnded
            try:
                return [self._unpacked(part) for part in parts]
            except ChordError:
                parts = self._prepare_repair(group_id, body, parts, gaps)
            return [self._unpacked(part) for part in parts]
        header = result_from_tuple(saved, self.app)
        if failed := self._read_members(header, key):
            parts = self.ensured(lambda results: results.chord_values(key))
            self._use_retries(failed, self._prepare_repair(group_id, body, parts, gaps))
        with allow_join_result():
            joined: list[Any] = header.join_native(
                timeout=self.app.conf.result_chord_join_timeout,
                propagate=True,
                disable_sync_subtasks=False,  # another thread can undo `allow_join_result`
            )
            return joined

    def _saved_header(self, group_id: Any, key: str, body: Any) -> Any:
        """Return a header that contains groups as a tuple. Its saved group may have expired."""
        if is_watched(body) and (sent := ChordWatch(self, key).read().sent):
            return sent.header
        saved = self.ensured(methodcaller("get", self.get_key_for_group(group_id)))
        if saved is None and is_watched(body) and body["options"].get(IS_NESTED):
            raise LookupError("the layout of the header's groups has expired")
        return None if saved is None else self.decode(saved)["result"]

    def _read_members(self, header: Any, key: str) -> list[tuple[Any, Any]]:
        """Read and cache the results of a header's tasks, but return each failure with its task.

        The join then only waits for missing results. Otherwise its fixed timeout would have to
        cover reading all of them, and each member of a nested group would take a round trip.
        A result that has expired is taken from the chord's part.
        """
        missing: dict[str, list[Any]] = {}
        failed: list[tuple[Any, Any]] = []

        def add(member: Any, meta: Any) -> None:
            if meta["status"] in states.PROPAGATE_STATES:
                failed.append((member, meta))
            else:
                member._maybe_set_cache(meta)

        for members in chunked(leaf_results(header), KEYS_PER_OPERATION):
            keys = [self.get_key_for_task(member.id) for member in members]
            values = self.ensured(methodcaller("get_many", keys))
            for member, value in zip(members, values, strict=True):
                if value is not None:
                    add(member, StoredState(member.id, value).decode_with(self))
                else:
                    missing.setdefault(str(member.id), []).append(member)
        for part in self.ensured(methodcaller("chord_values", key)) if missing else ():
            meta = self._meta_of(part)
            for member in missing.get(str(meta["task_id"]), ()):
                add(member, meta)
        return failed

    def _use_retries(self, failed: list[tuple[Any, Any]], parts: list[bytes]) -> None:
        """Cache the failed tasks' results, or those of their retries, which only `parts` have."""
        metas = map(self._meta_of, parts)
        retried = {str(e["task_id"]): e for e in metas if e["status"] == states.SUCCESS}
        for member, meta in failed:
            member._maybe_set_cache(retried.get(str(member.id), meta))

    def _meta_of(self, part: bytes) -> Any:
        _, task_id, state, value = self.decode(part)
        meta = {"task_id": task_id, "status": state, "result": value, "traceback": None}
        return self.meta_from_decoded(meta)

    def _prepare_repair(
        self, group_id: Any, body: Any, parts: list[bytes], gaps: list[str]
    ) -> list[bytes]:
        """Return the parts, with each failed part replaced by its successful retry, if any."""
        try:
            parts, missing = ChordRepair(self, group_id).prepare(body, parts, self._chord_ttl())
            gaps += missing
        except Exception:  # for example a full store; the chord must still fail with its own error
            logger.exception("chord %r: cannot prepare to rerun its failed header tasks", group_id)
        return parts

    def _unpacked(self, part: bytes) -> Any:
        _, task_id, state, value = self.decode(part)
        if state in states.EXCEPTION_STATES:
            value = self.exception_to_python(value)
        if state in states.PROPAGATE_STATES:
            error = ChordError(f"Dependency {task_id} raised {value!r}")
            if isinstance(value, Exception):
                error.__cause__ = value
            raise error
        return value

    def _chord_ttl(self) -> float:
        expires = self.app.conf.result_chord_expires
        if expires is not None:
            expires = self.prepare_expires(expires, type=int)
        return float((self.expires if expires is None else expires) or 0)


def _check_may_end(key: str) -> None:
    if not MAY_END_CHORD.get():
        raise ChordBlocked(f"another thread must finish {key}")


def _raise_unless_task_can_wait(group_id: Any) -> None:
    """Log an overdue claim, or end the wait for it outside a task or in a stopping worker."""
    error = ChordBlocked(f"another process has claimed chord {group_id}")
    _requeue_if_worker_is_stopping(error)
    if get_current_worker_task() is None or is_draining():
        raise error
    logger.warning("%s; waiting until it sends the body or its session ends", error)


def _raise_if_part_can_return(outage: Exception) -> None:
    """Leave a chord open after an outage, if the finalizer or a redelivery can still finish it."""
    if not MAY_WAIT_FOR_CHORD.get():
        raise ChordBlocked(str(outage)) from outage
    if isinstance(outage, Reject):
        raise outage
    _requeue_if_worker_is_stopping(outage)


def _requeue_if_worker_is_stopping(cause: Exception) -> None:
    """Leave the chord to the next worker, if the running part is still unacknowledged."""
    task = get_current_worker_task()
    if task is not None and task.acks_late and is_draining():
        raise Unreported(cause, requeue=True) from cause


def _is_shard_full(error: BackendStoreError) -> bool:
    """Return whether a part was rejected for a temporary limit that `ensured` does not wait for."""
    return type(error.__cause__) is ResourceExhausted and _PART_LIMIT not in str(error)


def _is_stuck(progress: Any) -> bool:
    """Return whether all parts have been counted but the chord has not been completed."""
    return bool(not progress.ended and progress.size and progress.count >= progress.size)
