"""Tests that a hard time limit or a termination ends a run, whatever its coroutine does."""

import asyncio
import queue
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from asgiref.sync import sync_to_async
from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded

from kombu_transport.runtime import async_runs
from kombu_transport.runtime.async_runs import CURRENT_RUN, AsyncRun, Process, RunTerminated
from kombu_transport.runtime.interrupts import prepare_interrupts
from raftmq.aio import run_sync
from tests.support.cluster import eventually

WAIT_S = 20
FOREVER_S = 2 * WAIT_S


@pytest.fixture(autouse=True)
def short_cleanup(monkeypatch):
    prepare_interrupts()
    times = {"CLEANUP_S": 0.05, "GIVE_UP_S": 0.15, "REPEAT_S": 0.01, "BLOCKED_S": 0.03}
    for name, seconds in times.items():
        monkeypatch.setattr(async_runs, name, seconds)


def outcome_of(coroutine, limits=None):
    """Run a coroutine for a thread other than the main one, as the threads pool does."""
    threads = ThreadPoolExecutor(1)
    limits = [(0.05, TimeLimitExceeded())] if limits is None else limits
    error = threads.submit(lambda: AsyncRun(coroutine).wait(limits)).exception(WAIT_S)
    threads.shutdown()
    return type(error)


async def hang_in_cleanup():
    try:
        await asyncio.sleep(FOREVER_S)
    finally:
        await asyncio.sleep(FOREVER_S)


async def poll(rounds):
    while True:
        with suppress(BaseException):
            await asyncio.sleep(0.01)
        rounds.append(None)


async def poll_in_group(rounds):
    async with asyncio.TaskGroup() as group:
        group.create_task(poll(rounds))


async def poll_in_anyio(rounds):
    async with pytest.importorskip("anyio").create_task_group() as group:
        group.start_soon(poll, rounds)


async def leave_polling_child(rounds):
    asyncio.create_task(poll(rounds))  # noqa: RUF006
    await asyncio.sleep(0)


def test_cleanup_that_hangs_is_canceled_again_and_releases_what_it_holds():
    shared = asyncio.Lock()

    async def body():
        async with shared:
            await hang_in_cleanup()

    assert outcome_of(body()) is TimeLimitExceeded
    eventually(lambda: not shared.locked(), WAIT_S, "the release")


@pytest.mark.parametrize("body", [poll, poll_in_group, poll_in_anyio, leave_polling_child])
@pytest.mark.parametrize("cause", [TimeLimitExceeded, RunTerminated])
def test_coroutine_that_ignores_cancellations_is_dropped(body, cause):
    rounds, runs = [], set()

    async def main():
        runs.add(CURRENT_RUN.get())
        if cause is RunTerminated:
            asyncio.get_running_loop().call_later(0.05, CURRENT_RUN.get().stop, RunTerminated())
        await body(rounds)

    def is_running():
        tasks = asyncio.all_tasks(Process.loop)
        return any(each.get_context().get(CURRENT_RUN) in runs for each in tasks)

    assert outcome_of(main(), [] if cause is RunTerminated else None) is cause
    eventually(lambda: not is_running(), WAIT_S, "its asyncio tasks to end")
    assert rounds and not Process.watched


async def query(connection):
    async with connection:
        await asyncio.sleep(FOREVER_S)


async def retry_after_cancellation(connection):
    while True:
        with suppress(asyncio.CancelledError):
            async with connection:
                await asyncio.sleep(FOREVER_S)


async def retry_after_anything(connection):
    while True:
        with suppress(BaseException):
            await query(connection)


@pytest.mark.parametrize("body", [retry_after_cancellation, retry_after_anything])
def test_dropped_coroutine_releases_what_it_holds(body):
    connection = asyncio.Lock()
    assert outcome_of(body(connection)) is TimeLimitExceeded
    eventually(lambda: not connection.locked(), WAIT_S, "the release")
    assert AsyncRun(connection.acquire()).wait([])


@pytest.mark.parametrize(
    "rest", [lambda: asyncio.sleep(FOREVER_S), hang_in_cleanup, lambda: poll([]), None]
)
def test_stored_child_continues_to_serve_other_runs_but_a_local_one_ends(monkeypatch, rest):
    # The loop must end this run, so a pause of the process must not make the watchdog give up.
    for name, seconds in {"CLEANUP_S": 1.0, "GIVE_UP_S": 2.0, "BLOCKED_S": FOREVER_S}.items():
        monkeypatch.setattr(async_runs, name, seconds)
    stored, ended, requests = [], [], asyncio.Queue()

    async def serve():
        async with asyncio.TaskGroup() as group:
            [reply] = await asyncio.gather(await_task(group.create_task(requests.get())))
        reply.set_result("served")

    async def await_task(task):
        return await asyncio.shield(asyncio.wait_for(task, FOREVER_S))

    async def heartbeat():
        try:
            await asyncio.sleep(FOREVER_S)
        finally:
            ended.append(True)

    async def work():
        local = asyncio.create_task(heartbeat())
        await (asyncio.sleep(0.01) if rest is None else rest())
        return local.done()

    async def body():
        stored.append(asyncio.create_task(serve()))
        await work()

    async def ask():
        requests.put_nowait(reply := asyncio.Future())
        return await asyncio.wait_for(reply, WAIT_S)

    expected = type(None) if rest is None else TimeLimitExceeded
    assert outcome_of(body(), [] if rest is None else None) is expected
    assert AsyncRun(ask()).wait([]) == "served"
    eventually(lambda: ended, WAIT_S, "the local child to end")


def test_parts_of_a_failed_gather_end_with_the_run_but_a_stored_gather_continues():
    stored, parts, go = [], [], asyncio.Event()

    async def fail():
        raise KeyError

    async def body():
        stored.append(asyncio.gather(go.wait(), go.wait()))
        parts.extend(asyncio.create_task(each) for each in (go.wait(), fail()))
        await asyncio.gather(*parts)

    async def collect():
        go.set()
        return await stored[0]

    assert outcome_of(body(), []) is KeyError and parts[0].cancelled()
    assert AsyncRun(collect()).wait([]) == [True, True]


@pytest.mark.parametrize("way", [run_sync, asyncio.to_thread])
def test_hard_limit_stops_an_async_task_that_the_task_has_called(way):
    inner = hang_in_cleanup()
    call = way(lambda: AsyncRun(inner).wait([]))
    assert outcome_of(call, [(0.2, TimeLimitExceeded())]) is TimeLimitExceeded
    eventually(lambda: inner.cr_frame is None, WAIT_S, "the inner coroutine to end")


def test_soft_limit_waits_for_the_cleanup():
    cleaned = []

    async def body():
        try:
            await asyncio.sleep(FOREVER_S)
        finally:
            await run_sync(time.sleep, 0.3)
            cleaned.append(True)

    assert outcome_of(body(), [(0.01, SoftTimeLimitExceeded())]) is SoftTimeLimitExceeded
    assert cleaned


def receive():
    near, far = socket.socketpair()
    with near, far:
        near.settimeout(FOREVER_S)
        near.recv(1)


def compute():
    until = time.monotonic() + FOREVER_S
    while time.monotonic() < until:
        pass


def wait_twice():
    with suppress(BaseException):
        time.sleep(FOREVER_S)
    queue.Queue().get(timeout=FOREVER_S)


async def directly(call):
    call()


async def in_anyio(call):
    await pytest.importorskip("anyio").to_thread.run_sync(call)


async def in_asgiref(call):
    await sync_to_async(call)()


@pytest.mark.parametrize(
    ("way", "block"),
    [
        *((way, receive) for way in (run_sync, asyncio.to_thread, in_anyio, in_asgiref, directly)),
        (run_sync, compute),
        (run_sync, wait_twice),
    ],
)
def test_blocking_call_is_interrupted(monkeypatch, way, block):
    monkeypatch.setattr(async_runs, "GIVE_UP_S", FOREVER_S)
    ended = []

    def call():
        try:
            block()
        finally:
            ended.append(True)

    assert outcome_of(way(call), [(0.2, TimeLimitExceeded())]) is TimeLimitExceeded
    assert ended


@pytest.mark.parametrize("way", [asyncio.to_thread, in_anyio])
@pytest.mark.parametrize("has_returned", [False, True])
def test_run_ends_without_a_call_that_cannot_be_interrupted(way, has_returned):
    taken = threading.Lock()

    async def body():
        async with asyncio.timeout(0.02 if has_returned else None):
            await way(lambda: taken.acquire(timeout=FOREVER_S))

    with taken:
        assert outcome_of(body(), [(0.2, TimeLimitExceeded())]) is TimeLimitExceeded


def test_run_ends_while_another_one_blocks_the_loop():
    is_blocking, may_continue = threading.Event(), threading.Event()

    def block():
        is_blocking.set()
        return may_continue.wait(FOREVER_S)

    async def culprit():
        return block()

    with ThreadPoolExecutor(1) as threads:
        blocking = threads.submit(lambda: AsyncRun(culprit()).wait([]))
        is_blocking.wait(WAIT_S)
        try:
            assert outcome_of(asyncio.sleep(0)) is TimeLimitExceeded
        finally:
            may_continue.set()
        assert blocking.result() is True


def test_step_that_starts_to_block_just_before_its_run_ends_is_interrupted(monkeypatch):
    monkeypatch.setattr(async_runs, "GIVE_UP_S", 1.0)  # the step must start before this
    monkeypatch.setattr(async_runs, "BLOCKED_S", 1.5)  # until after `GIVE_UP_S`
    never = threading.Event()

    async def body():
        try:
            await asyncio.sleep(FOREVER_S)
        finally:
            never.wait(FOREVER_S)

    try:
        assert outcome_of(body()) is TimeLimitExceeded
        assert outcome_of(asyncio.sleep(0), []) is type(None)
    finally:
        never.set()
