"""The workers' application. Its tasks follow their scripts, record events and cause faults.

Workers of an earlier release import this module too.
"""

import asyncio
import faulthandler
import itertools
import os
import random
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial, partialmethod, wraps
from pathlib import Path
from typing import Any

import msgspec
from celery import Celery, signals
from celery.backends.base import Backend
from celery.exceptions import TimeLimitExceeded
from celery.worker.request import Request as CeleryRequest

import raftmq
from kombu_transport.message import RUN_PROPERTY
from kombu_transport.publishing import groups, sending
from tests.chaos.workflows.canvas import DIRECT_ERRBACK, REJECTING_TASK, TASK, build, stamp
from tests.chaos.workflows.history import (
    SUCCESS_STORED,
    Decision,
    ErrbackCall,
    EventLog,
    Fault,
    Finish,
    Publish,
    Request,
    Run,
)
from tests.chaos.workflows.plan import (
    REPLACING,
    TIME_LIMITS,
    Ending,
    FaultKind,
    Script,
    Step,
    steps_in,
)
from tests.chaos.workflows.settings import (
    GATE,
    SETUP,
    Setup,
    configure,
    current_round,
    round_folder,
)
from tests.support.celery_app import URL

RECOVERY_CRASH_SHARE = 0.1
CUT_DELAY_S = 0.2
"""The time in which a requested cut begins."""
GATE_POLL_S = 0.2
CANCELED_RUN_S = (0, 0, 0.02, 0.3)
"""Added to the runs of a workflow that will be canceled, so that some outlast the cancellation."""
HANG_S = 60
SOFT_HANG_S = 3
"""Outlasts the limit, which does not interrupt the chord or errbacks of a task that has ended."""

setup = msgspec.json.decode(Path(os.environ[SETUP]).read_bytes(), type=Setup)
folder = Path(os.environ[SETUP]).parent
steps = {step.name: step for each in setup.workflows for step in steps_in(each.root)}
errbacks = {step.errback.name for step in steps.values() if step.errback}
canceled = {str(each.number) for each in setup.workflows if each.cancel_after is not None}


def record(event) -> None:
    EventLog(round_folder(folder, current_round(folder))).write(event)


@dataclass
class ActiveRun:
    run: Run
    script: Script
    points: int = 0


ACTIVE: ContextVar[ActiveRun | None] = ContextVar("active", default=None)
ENTERED_AT: ContextVar[float | None] = ContextVar("entered_at", default=None)
FAILED_AT: ContextVar[float | None] = ContextVar("failed_at", default=None)
"""Both times precede a worker's last check for a cancellation, which no pause can then overtake."""


def record_errback_call(name: str) -> None:
    record(ErrbackCall(name, os.getpgrp(), FAILED_AT.get() or time.monotonic()))


# --- faults -------------------------------------------------------------------------------


def reach(point: str) -> None:
    """Count a point of the current run, and cause the step's fault if this is the planned one."""
    if (active := ACTIVE.get()) is None:
        if FaultKind.RECOVERY in setup.faults and random.random() < RECOVERY_CRASH_SHARE:
            crash(FaultKind.RECOVERY, point=point)
        return
    active.points += 1
    kind = steps[active.run.step].fault
    if kind is None or active.points != active.script.fault_point:
        return
    if kind in TIME_LIMITS:
        time.sleep(SOFT_HANG_S if kind is FaultKind.SOFT_LIMIT else HANG_S)
    elif kind is FaultKind.CUT:
        if os.environ[URL] != setup.broker:  # this worker uses the proxies
            record(Request(kind))
            time.sleep(CUT_DELAY_S)
    else:
        if point == "after store" and has_stored_success(active.run):
            point = SUCCESS_STORED
        crash(kind, run=active.run.id, point=point)


def has_stored_success(run: Run) -> bool:
    """Only RaftMQ's results name their message, so that a worker can rely on them."""
    if not hasattr(app.backend, "settle"):
        return False
    app.backend.settle()
    return app.backend.get_task_meta(run.task_id, cache=False)["result"] == run.id


def crash(kind: FaultKind, **details: str) -> None:
    is_whole = kind in (FaultKind.WORKER, FaultKind.OUTAGE)
    victim = os.getpgrp() if is_whole else os.getpid()
    record(Fault(kind, victim, time.monotonic(), **details))
    if kind is FaultKind.OUTAGE:
        record(Request(kind))
    time.sleep(random.choice([0, 0.05]))  # pipelined writes may or may not leave the process
    (os.killpg if victim == os.getpgrp() else os.kill)(victim, signal.SIGKILL)


class ObservedCelery(Celery):
    """Celery's signals would not do, because it ignores a time limit that expires in a receiver."""

    def send_task(self, name, args=None, kwargs=None, **options):
        if (step := (kwargs or {}).get("name")) in errbacks:
            record_errback_call(step)
        reach("before publish")
        result = super().send_task(name, args, kwargs, **options)
        if (active := ACTIVE.get()) and name in (TASK, REJECTING_TASK):
            group = getattr(sending, "GROUP", None)  # an earlier release lacks it
            is_alone = options.get("producer") is None and not (group and group.get())
            record(Publish(active.run.id, step, list(args or ()), is_alone, time.monotonic()))
        reach("after publish")
        return result

    def _get_backend(self):
        def call_errbacks(*args, **options):
            with FAILED_AT.set(time.monotonic()):
                return type(backend)._call_task_errbacks(backend, *args, **options)

        backend = super()._get_backend()
        backend._call_task_errbacks = call_errbacks
        return backend


def store_and_reach(backend, task_id, result, state, *args, store=Backend.store_result, **options):
    stored = store(backend, task_id, result, state, *args, **options)
    reach("after store")
    return stored


def publish_and_reach(*args, publish):
    publish(*args)
    reach("after publish")


class TimedRequest(CeleryRequest):
    """Records each time limit that expires, because a busy machine can cause unplanned ones."""

    def on_timeout(self, soft, timeout):
        if soft:
            now = time.monotonic()
            record(Fault(FaultKind.SOFT_LIMIT, self.worker_pid, now, now, self.kwargs["name"]))
        super().on_timeout(soft, timeout)

    def on_failure(self, exc_info, *args, **options):
        """For a hard limit, the pool calls this before `on_timeout`."""
        if exc_info.type is TimeLimitExceeded:
            is_final = self.name == TASK
            kind = FaultKind.HARD_LIMIT if is_final else FaultKind.REQUEUING_LIMIT
            record(Fault(kind, self.worker_pid, time.monotonic(), step=self.kwargs["name"]))
        return super().on_failure(exc_info, *args, **options)


# --- tasks --------------------------------------------------------------------------------


def start_run(
    name: str, attempt: int, task_id: str, message: str, args: Any, **mode: Any
) -> tuple[Run, int]:
    """Record a run, and return it with the number of earlier runs of its attempt."""
    round = current_round(folder)
    for number in itertools.count():
        id = f"{name}/{round}.{attempt}.{number}"
        with suppress(FileExistsError):
            (round_folder(folder, round) / id.replace("/", "-")).touch(exist_ok=False)
            break
    place = os.getpid(), os.getpgrp(), time.monotonic()
    run = Run(id, name, attempt, task_id, message or id, list(args), *place, **mode)
    record(run)
    return run, number


def start_step(task, step: Step, args: Any) -> ActiveRun:
    request, attempt = task.request, task.request.retries
    if step.script(0, 0).ending is Ending.LOOP:
        attempt = request.get("replaced_task_nesting") or 0
    identity = request.properties.get(RUN_PROPERTY) or [request.properties["delivery_tag"]]
    message = f"{request.delivery_info['routing_key']}/{identity[-1]}"
    is_first = not request.delivery_info.get("redelivered")
    is_requeued = bool(task.acks_late and (task.reject_on_worker_lost or is_first))
    mode = {"is_early": not task.acks_late, "is_requeued": is_requeued}
    mode["entered_at"] = ENTERED_AT.get()
    run, number = start_run(step.name, attempt, request.id, message, args, **mode)
    ACTIVE.set(active := ActiveRun(run, step.script(attempt, number)))
    return active


def duration_s(step: Step, active: ActiveRun) -> float:
    is_canceled = step.name.partition(".")[0] in canceled
    return active.script.seconds + (random.choice(CANCELED_RUN_S) if is_canceled else 0)


def end_step(task, step: Step, active: ActiveRun) -> str:
    run, ending = active.run, active.script.ending
    if ending is Ending.RAISE and step.is_fixed and current_round(folder) > 1:
        ending = Ending.RETURN
    record(Decision(run.id, ending, time.monotonic()))
    if ending is Ending.RAISE:
        raise ValueError(run.id)
    if ending in (Ending.RETRY, Ending.RETRY_AND_RETURN):
        # On Redis, a retry that finishes before Celery has stored RETRY stays in that state.
        delays_s = [1] if task.app.conf.broker_url.startswith("redis") else [0, 0.2]
        task.retry(countdown=random.choice(delays_s), throw=ending is Ending.RETRY)
    elif ending is Ending.LOOP:
        task.replace(build(app, step))
    elif ending in REPLACING:
        task.replace(stamp(build(app, step.replacements[REPLACING.index(ending)]), step.name))
    return run.id


def run_step(task, *args, name):
    active = start_step(task, step := steps[name], args)
    while (folder / GATE).exists():
        time.sleep(GATE_POLL_S)
    time.sleep(duration_s(step, active))
    reach("in the function")
    if step.child:
        build(app, step.child).delay()
    return end_step(task, step, active)


async def await_step(task, *args, name):
    """Like `run_step`, but each blocking call is made in a random one of the possible ways."""
    from raftmq.aio import run_sync, send

    async def block(function, *args):
        return function(*args)

    step, active = steps[name], ACTIVE.get()
    # A time limit's signal interrupts only the task's own thread, so a run must hang there.
    may_hang = step.fault in TIME_LIMITS
    ways = [run_sync] if may_hang else [run_sync, block, asyncio.to_thread]
    while (folder / GATE).exists():  # noqa: ASYNC110  another process removes it
        await asyncio.sleep(GATE_POLL_S)
    await asyncio.sleep(duration_s(step, active))
    if may_hang and active.script.fault_point == 1:
        await asyncio.sleep(HANG_S)
    await random.choice(ways)(reach, "in the function")
    if step.child:
        child = build(app, step.child)
        senders = [partial(way, child.delay) for way in ways]
        await random.choice(senders if may_hang else [*senders, partial(send, child)])()
    return await random.choice(ways)(end_step, task, step, active)


def step_function() -> Callable[..., str]:
    if not setup.is_async:
        return run_step

    @wraps(wait := raftmq.async_task(await_step))
    def start_and_wait(task, *args, name):
        # Celery's thread needs `ACTIVE` later, and would not see what the coroutine has set.
        start_step(task, steps[name], args)
        return wait(task, *args, name=name)

    return start_and_wait


def run_direct_errback(request, error, traceback, *, name):
    record_errback_call(name)
    run, _ = start_run(name, 0, "", "", ())
    record(Decision(run.id, Ending.RETURN, time.monotonic()))


def finish_run() -> None:
    """A `task_postrun` receiver would not do, because it makes RaftMQ wait for each result."""
    if active := ACTIVE.get():
        ACTIVE.set(None)
        record(Finish(active.run.id, time.monotonic()))


@signals.worker_ready.connect
def check_pool_often(sender, **_) -> None:
    """Celery would take up to 5 s to report the task of a dead pool process."""
    if hasattr(sender.pool, "maintain_pool") and sender.hub:
        sender.hub.call_repeatedly(0.1, sender.pool.maintain_pool)


faulthandler.register(signal.SIGUSR2)
app = ObservedCelery("workflows")
configure(app, setup, os.environ[URL])
app.set_default()
app.loader.on_task_init = lambda *_: ENTERED_AT.set(time.monotonic())
app.loader.on_process_cleanup = finish_run
Backend.store_result = store_and_reach
if send := getattr(groups, "GroupSend", None):  # it publishes after `send_task` has returned
    send._publish = partialmethod(publish_and_reach, publish=send._publish)
options = {"bind": True, "Request": TimedRequest, "max_retries": None, "shared": False}
app.task(step_function(), name=TASK, **options)
rejects = {"acks_late": True, "reject_on_worker_lost": True, "acks_on_failure_or_timeout": False}
app.task(step_function(), name=REJECTING_TASK, **rejects, **options)
app.task(run_direct_errback, name=DIRECT_ERRBACK, shared=False)
