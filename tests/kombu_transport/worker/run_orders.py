"""Runs one task through Celery's tracer and RaftMQ's request, in a chosen order of callbacks.

The pool, the event loop, the background threads and the broker are replaced by lists of pending
steps, so that `every_order` can try all interleavings.
"""

import json
from collections import Counter
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

from billiard.exceptions import Terminated, TimeLimitExceeded, WorkerLostError
from celery import Celery, states
from celery.app.trace import build_tracer
from celery.backends.cache import CacheBackend
from celery.exceptions import Ignore, Reject, TaskRevokedError
from celery.worker import state as worker_state
from celery.worker.request import create_request_cls

from broker.client import Outcome
from broker.protocol import Content, encode_content
from kombu_transport.message import Message
from kombu_transport.worker.deploys.checkpoints import Interrupted, StopCause
from kombu_transport.worker.execution import request as requests
from kombu_transport.worker.execution import request_hooks, runs
from kombu_transport.worker.failures.crash_limit import CrashCounter
from kombu_transport.worker.finalizing.callback_context import exception_info
from kombu_transport.worker.finalizing.finalizer import Finalizer
from kombu_transport.worker.hold import Hold
from kombu_transport.worker.recording.pending_results import WriteOutcome
from kombu_transport.worker.settlement import report

TASK_ID = "the-task"
RAISED = {
    "error": ValueError,
    "ignore": Ignore,
    "reject": partial(Reject, requeue=False),
    "requeue": partial(Reject, requeue=True),
    "hold": partial(Hold, 1),
    "interrupted": partial(Interrupted, StopCause.SHUTDOWN),
    "revoked at a checkpoint": partial(Interrupted, StopCause.REVOKED),
}
WRITES = {f"write {each.name.lower()}": each for each in WriteOutcome}
KILLS = ("crash", "time limit")
ENDS = ("success", *WRITES, *RAISED, *KILLS)
INTERFERENCES = ("nothing", "revoke", "terminate", "cancel", "withdraw", "backend outage")


class Scenario(NamedTuple):
    end: str
    interference: str
    ack: str  #: "early", "late", or "late, requeued" for a task that survives a crash or timeout
    pool: str  #: "prefork", or "green" for one that runs tasks and callbacks in the worker


class Backend(CacheBackend):
    """Passes every write through the current `World`."""

    def store_result(self, task_id, result, state, *args, **options):
        write = partial(super().store_result, task_id, result, state, *args, **options)
        return World.current.write(state, write)


app = Celery(set_as_current=False, backend=f"{__name__}:Backend+memory://")


def work():
    World.current.runs += 1
    if raised := RAISED.get(World.current.scenario.end):
        raise raised()


TASKS = {
    "early": app.task(work, name="early", shared=False),
    "late": app.task(work, name="late", shared=False, acks_late=True),
    "late, requeued": app.task(
        work,
        name="requeued",
        shared=False,
        acks_late=True,
        reject_on_worker_lost=True,
        acks_on_failure_or_timeout=False,
    ),
}


class World:
    """A worker with one delivery. `steps` maps each pending step's name to its function."""

    current: World

    def __init__(self, scenario: Scenario, patch) -> None:
        World.current, self.scenario, self.task = self, scenario, TASKS[scenario.ack]
        self.steps = {"dispatch": self._dispatch}
        self.order: list[str] = []
        self.runs, self.stored, self.counters = 0, [], Counter()
        #: each settlement, with the states that were stored by then and whether it has a record
        self.settlements: list[tuple[Outcome | str, list[str], bool]] = []
        self.kept: list[str] = []  #: the queues to which a copy of the message was published
        self.is_begun = self.is_canceled = False
        self._is_killed = self._is_unconfirmed = self._is_backend_down = False
        self.task.backend.client.cache.clear()
        worker_state.reset_state()
        worker_state.revoked.clear()
        patch.setattr(runs, "reserve_slot", lambda request: 0)
        for module in (requests, runs):
            patch.setattr(module, "is_stored", lambda slot: not self._is_unconfirmed)
        patch.setattr(runs, "when_done", self._await_write)
        self.message = self._build_message()
        self.request = self._build_request()
        worker_state.task_reserved(self.request)
        if scenario.interference != "nothing":
            self.steps["interference"] = getattr(self, "_" + scenario.interference.split()[-1])

    def take(self, name: str) -> None:
        assert len(self.order) < 100, f"{self.scenario} never ends"
        self.order.append(name)
        self.steps.pop(name)()

    def _later(self, kind: str, function, *args) -> None:
        self.steps[f"{kind} {len(self.order)}.{len(self.steps)}"] = partial(function, *args)

    # --- the worker -----------------------------------------------------------------------

    def _build_message(self) -> Message:
        headers = {"task": self.task.name, "id": TASK_ID}
        properties = {"content_type": "application/json", "content_encoding": "utf-8"}
        content = Content(properties, headers, json.dumps([[], {}, {}]).encode())
        envelope = SimpleNamespace(
            **dict.fromkeys(("shard", "id", "queue", "token", "sent_ms", "may_begin"), 1),
            **dict.fromkeys(("revoked", "early", "may_decline", "is_unique", "priority"), 0),
            count=2,
            may_hold=True,
            payload=encode_content(content),
            detail="",
            exchange="",
            routing_key="",
        )
        delivery = SimpleNamespace(
            content=content,
            message=envelope,
            queue="tasks",
            count=2,
            end=b"",
            consumer=SimpleNamespace(
                channel=self, window=SimpleNamespace(ahead=SimpleNamespace(is_pool=False))
            ),
        )
        finalizer = Finalizer()
        finalizer._retries = BackgroundCalls(self)
        message = Message(self, delivery, 1, {})
        message.assign_to(
            SimpleNamespace(
                report=report,
                finalizer=finalizer,
                crashes=CrashCounter(20),
                runs_in_process=self.scenario.pool == "green",
                recent_runs=[],
                gate=SimpleNamespace(vacate=lambda _: None, return_held=lambda *_: None),
                consumer=SimpleNamespace(call_soon=partial(self._later, "loop")),
            )
        )
        return message

    def _build_request(self):
        def from_event_loop(settle):
            if self.scenario.pool == "green":
                return settle
            return partial(self._later, "loop", settle)

        consumer = SimpleNamespace(raftmq=self.message.lifecycle)
        self.apply_async = request_hooks.observing_runs(self._apply_async, consumer)
        kind = create_request_cls(
            requests.TrackedRequest, self.task, self, "worker", None, trace=self._trace, app=app
        )
        return kind(
            self.message,
            app=app,
            task=self.task,
            hostname="worker",
            on_ack=from_event_loop(self.message.ack_log_error),
            on_reject=from_event_loop(self.message.reject_log_error),
        )

    def _dispatch(self) -> None:
        try:
            self.request.execute_using_pool(self)
        except TaskRevokedError:
            pass

    # --- the pool -------------------------------------------------------------------------

    def _apply_async(self, target, **callbacks) -> None:
        self._target, self._callbacks = target, SimpleNamespace(**callbacks)
        self.steps["accept"] = self._accept

    def _accept(self) -> None:
        self.steps["end"] = self._end
        self._callbacks.accept_callback(1, 1.0)

    def _trace(self):
        if self.scenario.end in KILLS:
            self.runs += 1
            return self.scenario.end
        tracer = build_tracer(self.task.name, self.task, app=app)
        result = tracer(TASK_ID, (), {}, self.request.request_dict)
        return (1, result.retval, 0.1) if result.info else (0, "", 0.1)

    def _end(self) -> None:
        callbacks, is_green = self._callbacks, self.scenario.pool == "green"
        try:
            result = "killed" if self._is_killed else self._target()
        except ConnectionError as error:
            assert not is_green
            callbacks.error_callback(exception_info(error))
            return
        if result in ("killed", "crash") and is_green:
            callbacks.callback((False, None, None))
        elif result in ("killed", "crash"):
            error = Terminated(15) if result == "killed" else WorkerLostError()
            callbacks.error_callback(exception_info(error))
        elif result == "time limit":
            if not is_green:
                callbacks.error_callback(exception_info(TimeLimitExceeded(1)))
            callbacks.timeout_callback(False, 1)
        else:
            callbacks.callback(result)

    def terminate_job(self, pid, signal) -> None:
        self._is_killed = True
        if self.scenario.pool == "green" and "end" in self.steps:
            self.take("end")  # killing a greenlet switches to it

    # --- interferences --------------------------------------------------------------------

    def _revoke(self) -> None:
        worker_state.revoked.add(TASK_ID)

    def _terminate(self) -> None:
        self._revoke()
        self.request.terminate(self)  # it may have been looked up just before the run ended

    def _cancel(self) -> None:
        if self.request in worker_state.active_requests:
            self.is_canceled = True
            self.request.cancel(self)

    def _withdraw(self) -> None:
        self.message.lifecycle.unstarted = [self.request]
        runs.release_unstarted(self.message.lifecycle)

    def _outage(self) -> None:
        self._is_backend_down = True

    # --- the result backend ---------------------------------------------------------------

    def write(self, state: str, write):
        def commit():
            self.stored.append(state)
            return write()

        outcome = WRITES.get(self.scenario.end)
        if state == states.SUCCESS and outcome is not None:
            self._is_unconfirmed = True
            self._confirm = commit if outcome is WriteOutcome.STORED else lambda: None
            return None
        if self._is_backend_down and state == states.FAILURE:
            raise ConnectionError("the result backend is down")
        return commit()

    def _await_write(self, slot, settle, on_overdue=None) -> None:
        def conclude():
            self._confirm()
            settle(WRITES[self.scenario.end])

        self.steps["write"] = conclude
        if on_overdue is not None:
            self.steps["overdue"] = on_overdue

    # --- the channel and its client -------------------------------------------------------

    connection = broker = results = tasks = property(lambda self: self)
    connected, no_ack_consumers, timeout = True, None, 1

    def _record(self, outcome) -> None:
        self.settlements.append((outcome, list(self.stored), bool(self.message.delivery.end)))

    def begin(self, tag):
        self.is_begun = not self.settlements
        return self.message.delivery if self.is_begun else None

    def end(self, delivery, outcome) -> None:
        assert self.is_begun
        self._record(Outcome.ACK if outcome is Outcome.ENDED else outcome)

    def _settle(self, outcome) -> None:
        assert not self.is_begun
        self._record(outcome)

    def basic_ack(self, tag, multiple) -> None:
        self._settle(Outcome.ACK)

    def basic_reject(self, tag, requeue) -> None:
        self._settle(Outcome.REQUEUE if requeue else Outcome.DROP)

    def release(self, tag) -> None:
        self._settle(Outcome.RELEASE)

    def hold(self, tag, begun, seconds) -> None:
        assert (begun is not None) == self.is_begun
        self._record("hold")

    def increment(self, key, amount, **options) -> int:
        self.counters[key] += amount
        return self.counters[key]

    def get(self, key, **options) -> None:
        """No run has claimed an outcome."""

    def delete(self, key, *args, **options) -> None:
        del self.counters[key]

    def put_nowait(self, key, value, ttl) -> None:
        if ttl < 1:
            self.delete(key)

    def publish(self, payload, exchange, queue, **options) -> None:
        assert not self.settlements
        self.kept.append(queue)

    def size(self, timeout):
        return SimpleNamespace(keep_ms=0)

    def put(self, key, value, **options) -> None:
        assert self.kept and not self.settlements

    def find_tasks(self, ids):
        return {each: [] for each in ids}

    def io_thread(self):
        """Ignore the deletion of claims after the settlement."""
        consumers = SimpleNamespace(send_after_settlement=None)
        return SimpleNamespace(part=lambda _: consumers, submit_later=lambda *_: None)

    def start(self, _) -> None:
        pass

    _free_slot = start


class BackgroundCalls:
    """The finalizer's thread. The result backend has recovered when it runs."""

    def __init__(self, world: World) -> None:
        self._world = world

    def __bool__(self) -> bool:
        return False

    def add(self, delay_s, call) -> None:
        def recover_and_call():
            self._world._is_backend_down = False
            call()

        self._world._later("finalizer", recover_and_call)


def every_order(scenario: Scenario, patch):
    """Yield a finished world for each order of the scenario's steps."""
    prefixes: list[list[str]] = [[]]
    while prefixes:
        world, chosen = World(scenario, patch), prefixes.pop()
        for name in chosen:
            world.take(name)
        while world.steps:
            first, *others = world.steps
            prefixes += [[*chosen, other] for other in others]
            chosen = [*chosen, first]
            world.take(first)
        yield world
