"""Tests that a coroutine which was written for `asyncio.run` can share its loop with others."""

import asyncio
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import current_task
from celery.exceptions import Ignore, Reject

from kombu_transport.runtime import async_children, async_threads
from kombu_transport.runtime.async_resources import close_resources
from kombu_transport.runtime.async_threads import THREADS_MAX
from raftmq.aio import resource
from tests.kombu_transport.async_tasks.test_decorator import app, at_once, task
from tests.support.cluster import eventually, python_environment

__all__ = ["app", "task"]

WAIT_S = 20


@pytest.fixture
def anyio():
    return pytest.importorskip("anyio")


@pytest.fixture
def neighbor(task):
    """Yield a function that runs a coroutine function in a task that has started earlier."""
    started, orders = threading.Event(), asyncio.Queue()

    @task
    async def serve():
        serve.loop = asyncio.get_running_loop()
        started.set()
        return await (await orders.get())()

    def finish(function):
        serve.loop.call_soon_threadsafe(orders.put_nowait, function)
        return result.result(WAIT_S)

    with ThreadPoolExecutor(1) as threads:
        result = threads.submit(serve)
        started.wait(WAIT_S)
        yield finish
        serve.loop.call_soon_threadsafe(orders.put_nowait, lambda: asyncio.sleep(0))


# --- threads ----------------------------------------------------------------------------------


@pytest.mark.parametrize("library", ["asyncio", "asgiref", "anyio"])
def test_blocking_calls_of_many_tasks_run_concurrently_with_their_requests(task, library):
    module, everyone = pytest.importorskip(library), threading.Barrier(100, timeout=WAIT_S)

    def meet():
        everyone.wait()
        return current_task.request.id

    @task
    async def block():
        if library == "asgiref":
            return await module.sync.sync_to_async(meet, thread_sensitive=False)()
        return await (module.to_thread.run_sync if library == "anyio" else module.to_thread)(meet)

    ids = at_once(lambda number: block.apply(task_id=str(number)).result, 100)
    assert ids == [str(number) for number in range(100)]


@pytest.mark.parametrize("library", ["asyncio", "anyio"])
def test_loop_does_not_wait_for_a_new_thread(task, monkeypatch, library):
    module, has_continued, waits = pytest.importorskip(library), threading.Event(), []
    to_thread = module.to_thread.run_sync if library == "anyio" else module.to_thread
    bootstrap = threading.Thread._bootstrap_inner

    def start_late(thread):
        waits.append(has_continued.wait(WAIT_S))
        bootstrap(thread)

    @task
    async def block():
        monkeypatch.setattr(threading.Thread, "_bootstrap_inner", start_late)
        call = asyncio.create_task(to_thread(int))
        await asyncio.sleep(0.05)
        has_continued.set()
        return await call

    monkeypatch.setattr(async_threads, "_idle", [])
    if library == "anyio":
        backend = pytest.importorskip("anyio._backends._asyncio")
        monkeypatch.setattr(backend._threadpool, "idle_workers", {})
    assert block() == 0
    assert set(waits) == {True}


def test_threads_of_a_task_are_limited_and_its_lookups_do_not_wait_for_them(task):
    threads, has_resolved = set(), threading.Event()

    def block():
        threads.add(threading.get_ident())
        return has_resolved.wait(WAIT_S)

    @task
    async def resolve():
        calls = asyncio.gather(*(asyncio.to_thread(block) for _ in range(3 * THREADS_MAX)))
        while len(threads) < THREADS_MAX:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        loop = asyncio.get_running_loop()
        await loop.getaddrinfo("127.0.0.1", 80)
        await loop.getnameinfo(("127.0.0.1", 80), 3)  # numeric
        has_resolved.set()
        return await calls

    assert all(resolve())
    assert len(threads) == THREADS_MAX


def test_consecutive_calls_share_a_thread_that_exits_when_idle(task, monkeypatch):
    monkeypatch.setattr(async_threads, "IDLE_S", 0.05)

    @task
    async def threads():
        return {await asyncio.to_thread(threading.current_thread) for _ in range(20)}

    used = at_once(lambda _: threads(), 10)
    assert [len(each) for each in used] == [1] * 10
    eventually(lambda: not any(each.is_alive() for (each,) in used), WAIT_S, "the threads to exit")


def test_blocking_call_can_run_a_loop_of_its_own(task, anyio):
    async def inner():
        return len(asyncio.all_tasks()), await anyio.to_thread.run_sync(int, "7")

    @task
    async def outer():
        return await asyncio.to_thread(asyncio.run, inner())

    assert outer() == (1, 7)


LATE_IMPORT = """
import sys, threading
from celery import Celery
from raftmq import async_task

@Celery().task(bind=True)
@async_task
async def read(self):
    from asgiref.sync import sync_to_async
    return await sync_to_async(lambda: (self.request.id, threading.current_thread().name))()

assert "asgiref.sync" not in sys.modules
print(*read.apply(task_id="own").get())
"""


def test_sync_to_async_has_the_request_if_the_task_imports_it():
    command = [sys.executable, "-c", LATE_IMPORT]
    output = subprocess.check_output(command, env=python_environment(), text=True, timeout=60)
    assert output == "own MainThread\n"


UVLOOP = """
import asyncio, uvloop
from celery import Celery
from raftmq import async_task

asyncio.new_event_loop = uvloop.new_event_loop  # as its policy does

@Celery().task(bind=True)
@async_task
async def read(self):
    [id] = await asyncio.gather(asyncio.to_thread(lambda: self.request.id))
    return type(asyncio.get_running_loop()).__module__, id, len(asyncio.all_tasks())

print(*read.apply(task_id="own").get())
"""


def test_application_can_choose_uvloop():
    command = [sys.executable, "-c", UVLOOP]
    output = subprocess.check_output(command, env=python_environment(), text=True, timeout=60)
    assert output == "uvloop own 1\n"


@pytest.mark.slow
def test_worker_processes_of_anyio_outlive_the_task_that_started_them(task, anyio):
    @task
    async def process():
        return await anyio.to_process.run_sync(os.getpid)

    assert process() == process() != os.getpid()


# --- the loop's settings and tasks --------------------------------------------------------------


def test_settings_of_the_loop_apply_only_to_the_task_that_makes_them(task, neighbor):
    handled = []

    async def observe():
        async def child():
            events.append(bool(current_task))

        events = []
        started = asyncio.create_task(child())
        is_eager = bool(events)
        await started
        asyncio.get_running_loop().call_soon({}.popitem)
        await asyncio.sleep(0)
        thread, has_task = await asyncio.to_thread(
            lambda: (threading.current_thread().name, bool(current_task))
        )
        return thread.startswith("own"), is_eager, len(handled), events == [has_task] == [True]

    @task
    async def configure():
        loop = asyncio.get_running_loop()
        with ThreadPoolExecutor(1, "own") as executor:
            loop.set_default_executor(executor)
            loop.set_exception_handler(lambda _, details: handled.append(details))
            loop.set_task_factory(asyncio.eager_task_factory)
            return await observe()

    assert configure() == (True, True, 1, True)
    assert neighbor(observe) == (False, False, 1, True)


def test_all_tasks_are_those_of_the_callers_run(task, neighbor):
    @task
    async def tidy():
        child = asyncio.create_task(asyncio.sleep(3600))
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for each in others:
            each.cancel()
        await asyncio.wait(others)
        return others == {child}

    assert tidy()
    assert neighbor(lambda: asyncio.sleep(0, "continued")) == "continued"


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt])
def test_exit_of_a_child_ends_its_own_run(task, neighbor, kind):
    async def leave():
        raise kind

    @task
    async def parent():
        parent.child = asyncio.create_task(leave())
        await asyncio.sleep(WAIT_S)

    with pytest.raises(kind):
        parent()
    assert isinstance(parent.child.exception(), kind)
    assert neighbor(lambda: asyncio.sleep(0, "continued")) == "continued"


async def linger(events):
    try:
        await asyncio.sleep(3600)
    finally:
        await asyncio.sleep(0.01)
        events.append(bool(current_task))


async def fail(error):
    await asyncio.sleep(0)
    raise error


@pytest.mark.parametrize(
    "run", [lambda _, body: asyncio.run(body()), lambda task, body: task(body)()]
)
def test_children_that_are_left_behind_are_canceled_before_the_run_ends(task, run):
    events = []

    async def returns():
        workers = [asyncio.create_task(linger(events)) for _ in range(3)]
        await asyncio.sleep(0)
        return len(workers)

    async def raises():
        await asyncio.gather(linger(events), fail(KeyError()))

    assert run(task, returns) == len(events) == 3
    with pytest.raises(KeyError):
        run(task, raises)
    assert len(events) == 4 and len(set(events)) == 1


def test_canceled_child_is_logged_once_unless_its_task_canceled_it(task, caplog):
    async def forgotten():
        await asyncio.Event().wait()

    async def stopped():
        await asyncio.Event().wait()

    @task
    async def start():
        children = [asyncio.create_task(each()) for each in (forgotten, stopped)]
        await asyncio.sleep(0)
        children[1].cancel()

    start()
    start()
    logged = [each.args for each in caplog.records if each.name == async_children.__name__]
    assert logged == [(forgotten.__qualname__,)]


def test_child_is_canceled_once_no_traceback_refers_to_it(task, monkeypatch):
    monkeypatch.setattr(async_children, "RECHECK_S", 0.01)
    events = []

    @task
    async def raises():
        heartbeat = asyncio.create_task(linger(events))
        await fail(KeyError())
        heartbeat.cancel()

    assert raises.apply().failed()
    eventually(lambda: events, WAIT_S, "the cancellation")


@pytest.mark.parametrize(
    "folder", [os.path.dirname(pytest.__file__), "/home/ann/.local/lib/python3/site-packages"]
)
def test_stored_and_shielded_children_and_those_of_libraries_continue(task, folder):
    library = {"__name__": "library", "asyncio": asyncio}
    source = "def start(coroutine): asyncio.create_task(coroutine)"
    exec(compile(source, f"{folder}/library.py", "exec"), library)
    stored, ended, go = [], asyncio.Queue(), asyncio.Event()

    async def serve(name):
        await go.wait()
        ended.put_nowait(name)

    @task
    async def start():
        stored.append(asyncio.create_task(serve("stored")))
        asyncio.shield(serve("shielded"))
        library["start"](serve("library"))
        await fail(KeyError())

    @task
    async def collect():
        go.set()
        async with asyncio.timeout(WAIT_S):
            return {await ended.get() for _ in range(3)}

    assert start.apply().failed()
    assert collect() == {"stored", "shielded", "library"}


async def gathered(*coroutines):
    return await asyncio.gather(*coroutines)


async def completed(*coroutines):
    return [await each for each in asyncio.as_completed(coroutines)]


@pytest.mark.parametrize("keep", [asyncio.ensure_future, asyncio.shield])
@pytest.mark.parametrize("combine", [asyncio.gather, gathered, completed])
def test_child_that_continues_keeps_the_tasks_that_it_has_gathered(task, keep, combine):
    stored, go = [], asyncio.Event()

    @task
    async def start():
        stored.append(keep(combine(go.wait(), go.wait())))
        await asyncio.sleep(0)

    @task
    async def collect():
        go.set()
        return await stored[0]

    start()
    assert collect() == [True, True]


def test_unfinished_generator_is_closed(task):
    closed = threading.Event()

    async def rows():
        try:
            yield 1
            yield 2
        finally:
            await asyncio.sleep(0.01)
            closed.set()

    @task
    async def first():
        return await anext(rows())

    assert first() == 1
    assert closed.wait(WAIT_S)


# --- exception groups -------------------------------------------------------------------------


class Invalid(ExceptionGroup):
    pass


def plain(*errors):
    return ExceptionGroup("plain", errors)


@pytest.mark.parametrize(
    ("error", "options", "runs", "outcome"),
    [
        (plain(OSError()), {"autoretry_for": (ExceptionGroup,)}, 2, ExceptionGroup),
        (plain(plain(OSError())), {"autoretry_for": (OSError,)}, 2, OSError),
        (plain(OSError()), {"throws": (ExceptionGroup,)}, 1, ExceptionGroup),
        (plain(OSError()), {"autoretry_for": (Invalid,)}, 1, OSError),
        (Invalid("", [OSError()]), {}, 1, Invalid),
        (plain(Invalid("", [OSError()])), {"autoretry_for": (Invalid,)}, 2, Invalid),
        (
            Invalid("", [OSError()]),
            {"autoretry_for": (Exception,), "dont_autoretry_for": (Invalid,)},
            1,
            Invalid,
        ),
        (plain(Ignore(), Reject(), KeyError()), {}, 1, KeyError),
        (plain(Ignore(), Reject()), {}, 1, Reject),
        (plain(Ignore()), {"autoretry_for": (ExceptionGroup,)}, 1, Ignore),
    ],
)
def test_rules_of_the_task_see_the_group_that_they_name(task, error, options, runs, outcome):
    attempts = []

    @task(max_retries=1, **options)
    async def raises():
        attempts.append(None)
        raise error

    assert type(raises.apply().result) is outcome
    assert len(attempts) == runs


def test_direct_call_raises_the_whole_group(task):
    @task
    async def raises():
        raise plain(OSError(), KeyError())

    with pytest.RaisesGroup(OSError, KeyError):
        raises()


# --- resources --------------------------------------------------------------------------------


@pytest.mark.parametrize("loop", ["shared", "own"])
def test_resource_with_a_task_group_closes_as_after_a_normal_block(task, anyio, loop):
    events = []

    @resource
    async def client():
        async with anyio.create_task_group() as group:
            group.start_soon(anyio.sleep_forever)
            yield
            group.cancel_scope.cancel()
        await anyio.sleep(0)
        events.append(asyncio.current_task().cancelling())

    if loop == "own":
        asyncio.run(client())
    else:
        task(client)()
        close_resources()
    assert events == [0]
