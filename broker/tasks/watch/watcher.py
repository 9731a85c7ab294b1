"""Follows any number of workflows with three threads, which end when nothing is watched.

The *feed* thread polls for finished runs and cancellations, with two requests for all workflows.
The *reader* thread reads whole workflows in batches, and the *steps* thread checks the running
steps, which can wait for a result backend. Both are throttled, and neither delays the feed.
"""

import heapq
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final, Protocol
from weakref import WeakSet

from msgspec.structs import replace

from broker.client import Client
from broker.errors import (
    AccessRefused,
    ConfigError,
    InvalidArgument,
    NotFound,
    NotImplementedByBroker,
    PreconditionFailed,
    RaftMQError,
    ResourceExhausted,
)
from broker.system.background import daemon_thread
from broker.tasks.cancellations import canceled_among, list_number
from broker.tasks.model.status import Status
from broker.tasks.task_list import views as listed
from broker.tasks.task_list.on_workers import read_on_workers
from broker.tasks.watch.tracker import BATCH_MAX, Tracker, Urgency
from broker.tasks.workflow.own_progress import ReadResult, read_running
from broker.tasks.workflow.status import LISTED_MAX, IdKind, Workflow, resolve_ids
from broker.tasks.workflow.status_views import RunningStep, WorkflowStatus
from broker.tasks.workflow.views import TaskLine
from broker.wire.live_tasks import REVOKED, LiveFilter
from broker.wire.run_feed import FOLLOWED_MAX, FollowedRun, pack_checksums

WATCHED_MAX: Final = 50_000
"""Maximum number of workflows that a watcher follows."""
POLL_S: Final = 0.5
FEED_STEPS_MAX: Final = 20
"""Maximum number of requests for runs in one poll. The next poll continues from there."""
STEPS_S: Final = 1.0
STEPS_SHARE: Final = 0.08
"""Shortest interval between checks of the running steps, and their share of a core."""
READING_SHARE: Final = 0.1
READING_BURST_S: Final = 5.0
"""The share of a core that readings may use, and how much of it can be saved up."""
READING_DEBT_S: Final = 0.3
"""Limit on the overdraft, so that one slow reading does not suspend the others for long."""
BATCH_PAUSE_S: Final = 0.2
"""Pause after a batch that has left no reading due, so that the next ones share their requests."""
BATCH_COST_S: Final = 0.02
COST_RATIO: Final = 3
"""The nodes' CPU time for the requests of any batch, and the rest as a multiple of the thread's."""
ROUTINE_S: Final = 30.0
"""Shortest interval between readings that only guard against a change that was not reported."""
_PERMANENT: Final = (AccessRefused, ConfigError, InvalidArgument)


class Listener(Protocol):
    def wake(self) -> None:
        """React to a new status or error. This is called from any thread, and must not block."""


class Watched:
    """One workflow, as all its listeners see it."""

    def __init__(self, id: str) -> None:
        self.tracker = Tracker(id, time.monotonic())
        self.listeners: WeakSet[Listener] = WeakSet()  #: an abandoned iterator leaves by itself
        self.status: WorkflowStatus | None = None
        self.error: Exception | None = None
        self.is_followed = False  #: the feed will report every run that finishes from now on
        self.problem = ""  #: why its last reading failed


class Watcher:
    """Follows the workflows of one virtual host. It closes once none is left."""

    def __init__(self, connect: Callable[[], Client], read_result: ReadResult | None) -> None:
        """`connect` returns a usable client, and is called for each step."""
        self._connect, self._read_result = connect, read_result
        self.is_closed = False
        self._lock = threading.Lock()  # never held during a request
        self._has_work, self._has_closed = threading.Event(), threading.Event()
        self._watched: dict[str, Watched] = {}
        self._has_threads = False
        self._problem = ""  #: why the last poll failed
        # The feed thread's state.
        self._cursor: tuple[int, ...] = ()
        self._is_polling = True
        self._links: dict[str, list[Watched]] | None = None
        self._checksums = b""
        self._cancellations = 0
        # The reader thread's state.
        self._credit_s, self._credited_at = READING_BURST_S, time.monotonic()
        self._batches = 0

    def add(self, id: str, listener: Listener) -> Watched | None:
        """Follow a workflow while `listener` exists. Return None if the watcher has closed."""
        if self.is_closed:  # after a fork, the lock may be held forever
            return None
        with self._lock:
            return None if self.is_closed else self._add(id, listener)  # type: ignore[redundant-expr]  # by another thread

    def _add(self, id: str, listener: Listener) -> Watched:
        if not self._has_threads:
            self._start_threads()
        if (watched := self._watched.get(id)) is None:
            if len(self._watched) >= WATCHED_MAX:
                raise ResourceExhausted(f"a process can watch at most {WATCHED_MAX:,} workflows")
            watched = self._watched[id] = Watched(id)
            watched.is_followed, self._links = not self._is_polling, None
            self._has_work.set()
        watched.listeners.add(listener)
        return watched

    def _start_threads(self) -> None:
        self._has_threads = True
        try:
            daemon_thread(partial(self._repeat, self._poll), "raftmq-watch-feed").start()
            daemon_thread(partial(self._repeat, self._read), "raftmq-watch-reader").start()
            daemon_thread(partial(self._repeat, self._check), "raftmq-watch-steps").start()
        except RuntimeError:
            self.is_closed = True
            raise

    def remove(self, watched: Watched, listener: Listener) -> None:
        if not self.is_closed:
            with self._lock:
                watched.listeners.discard(listener)

    def _repeat(self, step: Callable[[], None]) -> None:
        """Run a thread's steps. An error that ends it is raised by all iterators."""
        error = None
        try:
            while not self.is_closed:
                step()
        except Exception as raised:  # noqa: BLE001  passed on
            error = raised
        finally:
            with self._lock:
                self.is_closed = True
                for watched in list(self._watched.values()):
                    self._drop(watched, error)
            self._has_work.set()
            self._has_closed.set()

    def _drop(self, watched: Watched, error: Exception | None = None) -> None:
        if self._watched.get(watched.tracker.id) is watched:
            del self._watched[watched.tracker.id]
            watched.error, self._links = error, None
            _wake(watched)

    def _publish(self, changed: Iterable[Watched]) -> None:
        now = time.monotonic()
        for watched in changed:
            if self._watched.get(watched.tracker.id) is not watched:
                continue
            status = watched.tracker.status(now)
            if status and not status.is_finished and (why := self._problem or watched.problem):
                status = replace(status, gaps=[*status.gaps, why])
            if status != watched.status:
                watched.status = status
                _wake(watched)
            if status and status.is_finished:
                self._drop(watched)

    # --- the feed thread ------------------------------------------------------------------

    def _poll(self) -> None:
        started = time.monotonic()
        with self._lock:
            for watched in [each for each in self._watched.values() if not each.listeners]:
                self._drop(watched)
            if not self._watched:
                self.is_closed = True
                return
            self._is_polling, links = True, self._index_links()
        runs: list[FollowedRun] = []
        canceled, problem = set[str](), ""
        try:
            client = self._connect()
            self._read_feed(client, runs)
            canceled = self._read_canceled(client)
        except _PERMANENT:
            raise
        except RaftMQError as error:
            problem = _outage_text(error)
        with self._lock:
            self._is_polling, self._problem, now = bool(problem), problem, time.monotonic()
            for run in runs:
                for watched in {each for id in run.ids for each in links.get(id, ())}:
                    watched.tracker.add_run(run, now)
            for id, watched in self._watched.items():
                watched.is_followed |= not problem
                if id in canceled:
                    watched.tracker.note_canceled(now)
            self._publish(list(self._watched.values()))
        self._has_work.set()
        time.sleep(max(POLL_S / 5, started + POLL_S - time.monotonic()))

    def _index_links(self) -> dict[str, list[Watched]]:
        if self._links is None:
            self._links = {}
            for watched in self._watched.values():
                for id in watched.tracker.link_ids:
                    self._links.setdefault(id, []).append(watched)
            self._checksums = pack_checksums(islice(self._links, FOLLOWED_MAX))
        return self._links

    def _read_feed(self, client: Client, runs: list[FollowedRun]) -> None:
        """Append the new runs to `runs`, so that an error loses none that the cursor has passed."""
        try:
            for _ in range(FEED_STEPS_MAX):
                step = client.tasks._follow(self._checksums, self._cursor)
                if step.has_gap or not self._cursor:
                    self._read_all_again()
                runs += step.runs
                self._cursor = step.next
                if not step.has_more:
                    break
        except PreconditionFailed, NotImplementedByBroker, InvalidArgument:
            # An upgrade is not finalized yet, or the cursor is from a cluster with other shards.
            self._cursor = ()
            self._read_all_again()

    def _read_all_again(self) -> None:
        with self._lock:
            for watched in self._watched.values():
                watched.tracker.request_reading(Urgency.OUTDATED, time.monotonic())

    def _read_canceled(self, client: Client) -> set[str]:
        if (number := list_number(client)) == self._cancellations:
            return set()
        with self._lock:
            ids = list(self._watched)
        canceled, self._cancellations = set(canceled_among(client, ids)), number
        return canceled

    # --- the reader thread ----------------------------------------------------------------

    def _read(self) -> None:
        self._has_work.clear()
        batch, has_more = self._take_due()
        if not batch:
            self._has_work.wait(POLL_S)
            return
        cost = _start_meter(BATCH_COST_S)
        self._read_batch(batch, cost)
        self._credit_s = max(self._credit_s - cost(), -READING_DEBT_S)
        if not has_more:
            self._has_closed.wait(BATCH_PAUSE_S)

    def _take_due(self) -> tuple[dict[str, Watched], bool]:
        """Begin the most urgent readings that the throttle allows. Also return if more are due."""
        now = time.monotonic()
        earned_s, self._credited_at = (now - self._credited_at) * READING_SHARE, now
        self._credit_s = min(self._credit_s + earned_s, READING_BURST_S)
        if self._problem:
            return {}, False
        # Routine readings leave the burst to the others. Every fourth batch ignores urgency, or
        # else workflows whose steps keep failing would starve the new ones.
        least = Urgency.ROUTINE if self._credit_s > 0.9 * READING_BURST_S else Urgency.OUTDATED
        most = Urgency.OUTDATED if self._batches % 4 == 3 else Urgency.ENDING
        batch: dict[str, Watched] = {}
        with self._lock:
            waiting = [
                (max(due.urgency, most), due.at, id)
                for id, each in self._watched.items()
                if (due := each.tracker.due) and due.urgency <= least and due.at <= now
                if each.is_followed and each.tracker.not_before <= now
                if self._credit_s > 0 or each.tracker.is_prompt
            ]
            size = BATCH_MAX if self._cursor else 1  # nodes without the feed have no batches
            for _, _, id in heapq.nsmallest(size, waiting):
                watched = self._watched[id]
                if len(batch) < (smaller := min(size, watched.tracker.batch_max)):
                    batch[id], size = watched, smaller
                    watched.tracker.begin_reading()
        self._batches += bool(batch)
        return batch, len(waiting) > len(batch)

    def _read_batch(self, batch: dict[str, Watched], cost: Callable[[], float]) -> None:
        unread, error = dict(batch), None
        try:
            for reading in resolve_ids(self._connect(), list(batch), self._read_result):
                self._adopt(unread.pop(reading.status.id), reading, cost() / len(batch))
                if reading.kind is IdKind.UNKNOWN:  # it has been searched for separately
                    self._credit_s -= BATCH_COST_S
        except Exception as raised:  # noqa: BLE001  passed on
            error = raised
        with self._lock:
            for watched in unread.values():
                if error is None or len(batch) > 1:  # smaller batches isolate the cause
                    watched.tracker.postpone_reading(len(batch))
                elif isinstance(error, RaftMQError) and not isinstance(error, _PERMANENT):
                    watched.problem = _outage_text(error)
                    watched.tracker.fail_reading(time.monotonic())
                else:
                    self._drop(watched, error)

    def _adopt(self, watched: Watched, reading: Workflow, cost_s: float) -> None:
        with self._lock:
            tracker = watched.tracker
            now, link_ids = time.monotonic(), tracker.link_ids
            # Routine readings add up to at most one per second.
            tracker.end_reading(reading, now, cost_s, max(ROUTINE_S, len(self._watched)))
            watched.problem = ""
            if tracker.link_ids != link_ids:  # a poll that has started skips the new IDs' runs
                watched.is_followed, self._links = not self._is_polling, None
            self._publish([watched])
            if now >= tracker.gives_up_at:
                text = f"the state of workflow {tracker.id!r} has remained unknown."
                self._drop(watched, NotFound(" ".join([text, *reading.status.gaps])))

    # --- the steps thread -----------------------------------------------------------------

    def _check(self) -> None:
        started, cost = time.monotonic(), _start_meter(0)
        if not self._problem:
            with suppress(RaftMQError):  # the feed thread reports it
                self._check_steps(self._connect())
        interval_s = min(max(STEPS_S, cost() / STEPS_SHARE), 10 * STEPS_S)
        self._has_closed.wait(max(STEPS_S / 2, started + interval_s - time.monotonic()))

    def _check_steps(self, client: Client) -> None:
        """Update the running steps, and notice the prefetched ones that have been revoked."""
        with self._lock:
            known = [each for each in self._watched.values() if each.tracker.open_ids]
        if not known:
            return
        on_workers = {each.task_id: each for each in read_on_workers(client, LiveFilter()).tasks}
        place = {id: at for at, id in enumerate(on_workers)}
        lines: dict[Watched, list[TaskLine]] = {}
        with self._lock:
            for watched in known:
                ids = sorted(place.keys() & watched.tracker.open_ids, key=place.__getitem__)
                tasks = [on_workers[id] for id in ids]
                running = (each for each in tasks if each.state == listed.RUNNING)
                lines[watched] = list(map(_line_of, islice(running, LISTED_MAX)))
                for task in (each for each in tasks if each.detail == REVOKED):
                    watched.tracker.note_stopped(task.task_id, time.monotonic())
        every = [line for own in lines.values() for line in own]
        steps: dict[str, RunningStep] = {
            step.task_id: step for step in read_running(client, every, self._read_result)
        }
        with self._lock:
            for watched, own in lines.items():
                watched.tracker.set_running(steps[line.task_id] for line in own)
            self._publish(known)


def _start_meter(fixed_s: float) -> Callable[[], float]:
    """Return a function that estimates the CPU time that this thread has caused since now.

    The elapsed time alone would count network latency, and waits for the GIL of a busy process.
    """
    started, used = time.monotonic(), time.thread_time()
    return lambda: min(
        time.monotonic() - started, fixed_s + COST_RATIO * (time.thread_time() - used)
    )


def _wake(watched: Watched) -> None:
    for listener in watched.listeners:
        listener.wake()


def _line_of(task: listed.ListedTask) -> TaskLine:
    return TaskLine(
        task_id=task.task_id,
        task=task.task,
        state=Status.RUNNING,
        queue=task.queue,
        message_id=task.message_id,
    )


def _outage_text(error: RaftMQError) -> str:
    return f"This status may be out of date, because a request to the cluster has failed: {error}"
