"""Tests of async tasks in eager mode, which needs no broker."""

import asyncio
import functools
import gc
import inspect
import os
import sys
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar

import pydantic
import pytest
from asgiref.local import Local
from asgiref.sync import async_to_sync, sync_to_async
from celery import Celery, Task, current_app, current_task
from celery.exceptions import Retry, SoftTimeLimitExceeded
from sqlalchemy.util import greenlet_spawn

from broker.errors import ConfigError
from kombu_transport.check.application import check_app
from kombu_transport.config.rules import Rule
from kombu_transport.runtime.async_resources import close_resources
from kombu_transport.runtime.async_runs import CURRENT_RUN
from raftmq import async_task, resumable, singleton
from raftmq.aio import resource, run_sync, send


@pytest.fixture
def app():
    with Celery(broker="memory://", backend="cache+memory://", set_as_current=False) as app:
        app.conf.task_always_eager = True
        yield app
    close_resources()


@pytest.fixture
def task(app):
    def declare(function=None, **options):
        if function is None:
            return functools.partial(declare, **options)
        return app.task(async_task(function), shared=False, lazy=False, **options)

    return declare


def at_once(call, count):
    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(call, range(count)))


@pytest.mark.smoke
def test_runs_share_a_loop_and_keep_their_own_request(task):
    tenant, arrived, everyone = ContextVar("tenant"), [], asyncio.Event()

    def look():
        return identify.request.id, current_task.request.id, tenant.get()

    async def look_later():
        await asyncio.sleep(0)
        return look()

    @task
    async def identify():
        arrived.append(asyncio.get_running_loop())
        if len(arrived) == 50:
            everyone.set()
        await asyncio.wait_for(everyone.wait(), 20)
        others = look_later(), asyncio.to_thread(look), run_sync(look), sync_to_async(look)()
        return {look(), *await asyncio.gather(*others)}

    def call(number):
        tenant.set(number)
        return identify.apply(task_id=str(number)).result

    assert at_once(call, 50) == [{(str(number), str(number), number)} for number in range(50)]
    assert len(set(arrived)) == 1


def test_coroutine_sees_the_callers_application(app, task):
    @task
    async def application():
        return current_app._get_current_object()

    def call(_):
        app.set_current()
        return application()

    assert at_once(call, 1) == [app]


def test_background_task_loses_the_request_when_the_run_ends(task):
    has_ended, started = asyncio.Event(), []

    async def linger():
        await has_ended.wait()
        with pytest.raises(RuntimeError, match="the task has ended"):
            await run_sync(print)
        return bool(current_task), start.request.id

    @task
    async def start():
        started.append(asyncio.create_task(linger()))

    @task
    async def collect():
        has_ended.set()
        return await started[0]

    start.delay()
    assert collect.delay().get() == (False, None)


def test_blocking_calls_run_in_the_tasks_own_thread(task):
    @task
    async def threads():
        return {await run_sync(threading.get_ident), await sync_to_async(threading.get_ident)()}

    def call():
        return threads() == {threading.get_ident()}

    @async_to_sync
    async def view():
        return await sync_to_async(call)()

    assert call()
    assert view()


def test_run_is_freed_when_it_has_ended(task):
    runs = []

    @task
    async def query():
        runs.append(weakref.ref(CURRENT_RUN.get()))
        CURRENT_RUN.get().stop(SoftTimeLimitExceeded())  # whose traceback refers to the context
        await sync_to_async(time.time)()

    for _ in range(3):
        with pytest.raises(SoftTimeLimitExceeded):
            query()
    gc.collect()
    assert [each() for each in runs[:2]] == [None, None]  # the loop may still hold the last


def test_run_ends_only_after_its_calls_in_other_threads(task):
    events, has_started = [], threading.Event()

    def work():
        has_started.set()
        time.sleep(0.2)
        events.append("call")

    @task
    async def impatient():
        call = asyncio.ensure_future(asyncio.to_thread(work))
        await run_sync(has_started.wait)
        call.cancel()

    impatient()
    assert events == ["call"]


def test_asgiref_sees_the_callers_locals_and_forgets_the_loop(task):
    local = Local()

    def language():
        return getattr(local, "language", None)

    @task
    async def read():
        before = language(), await run_sync(language), await sync_to_async(language)()
        return {*before, language(), await run_sync(language)}, asyncio.get_running_loop()

    @async_to_sync
    async def own_loop():
        return asyncio.get_running_loop()

    local.language = "de"
    languages, shared_loop = read()
    assert languages == {"de"}
    assert own_loop() is not shared_loop


def test_coroutine_can_catch_the_exit_of_a_blocking_call(task):
    @task
    async def command():
        with pytest.raises(SystemExit):
            await run_sync(sys.exit, 2)
        return "continued"

    assert at_once(lambda _: command(), 1) == ["continued"]


def test_thread_of_task_cannot_wait_for_itself(task):
    @task
    async def nested():
        await run_sync(lambda: asyncio.run(run_sync(print)))

    with pytest.raises(RuntimeError, match="cannot wait for a call in that same thread"):
        nested()


def test_run_sync_works_outside_a_task_and_reports_an_exhausted_iterator(task):
    @task
    async def exhaust():
        await run_sync(next, iter(()))

    assert asyncio.run(run_sync(threading.get_ident)) != threading.get_ident()
    with pytest.raises(RuntimeError, match="StopIteration"):
        exhaust()


def test_greenlets_of_sqlalchemy_see_the_request(task):
    @task(bind=True)
    async def listen(self):
        return await greenlet_spawn(lambda: (self.request.id, current_task.name))

    assert listen.apply(task_id="own").get() == ("own", listen.name)


def test_unit_test_can_set_the_request_or_await_the_body(task):
    @task(bind=True, autoretry_for=(OSError,))
    async def attempt(self):
        return self.request.retries

    attempt.push_request(retries=2)
    assert attempt.run() == 2
    assert asyncio.run(inspect.unwrap(attempt.run)(attempt)) == 2


def test_autoretry_matches_the_first_error_of_a_task_group(task, caplog):
    @task(bind=True, autoretry_for=(ConnectionError,))
    async def grouped(self):
        async def fail(error):
            raise error

        async with asyncio.TaskGroup() as group:
            for error in () if self.request.retries else (ConnectionError(), KeyError("other")):
                group.create_task(fail(error))
        return self.request.retries

    assert grouped.delay().get() == 1
    assert "KeyError: 'other'" in caplog.text


def test_retry_in_a_task_group_is_a_retry(task):
    @task(bind=True)
    async def grouped(self):
        async def retry():
            raise self.retry()

        async with asyncio.TaskGroup() as group:
            if not self.request.retries:
                group.create_task(retry())
        return self.request.retries

    assert grouped.delay().get() == 1


def test_retry_in_a_foreign_thread_fails_the_task(task):
    @task(bind=True)
    async def foreign(self):
        with ThreadPoolExecutor(1) as threads:
            await asyncio.get_running_loop().run_in_executor(threads, self.retry)

    with pytest.raises(RuntimeError, match=r"the retry of task .*foreign was not sent"):
        foreign.delay().get()
    with pytest.raises(Retry):
        foreign()  # as any task that is called directly


def test_error_has_the_frames_of_the_coroutine(task):
    async def inner():
        raise KeyError("currency")

    @task
    async def outer():
        await inner()

    result = outer.delay()
    assert isinstance(result.result, KeyError)
    assert [line.split()[-1] for line in result.traceback.splitlines() if ", in " in line][-2:] == [
        "outer",
        "inner",
    ]


def test_cancellation_by_other_code_is_an_ordinary_error(task):
    @task
    async def canceled():
        asyncio.current_task().cancel()
        await asyncio.sleep(10)

    with pytest.raises(RuntimeError, match="canceled by other code"):
        canceled.delay().get()


def test_loop_survives_a_task_that_exits_or_stops_it(task):
    async def leave():
        sys.exit(3)

    @task
    async def disturb(how):
        if how == "stop":
            asyncio.get_running_loop().stop()
            return await asyncio.sleep(0, "continued")
        return await (leave() if how == "exit" else asyncio.create_task(leave()))

    for how in ("exit", "exit in child"):
        with pytest.raises(SystemExit, match="3"):
            disturb(how)
    assert disturb("stop") == "continued"


def test_eager_task_is_awaited_with_send_and_not_called_on_the_loop(task):
    @task
    async def child():
        return current_task.request.id

    @task
    async def parent(is_direct):
        return child() if is_direct else (await send(child.s(), task_id="child")).result

    assert parent.delay(False).get() == "child"
    with pytest.raises(ConfigError, match=r"Await `send\("):
        parent.delay(True).get()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_process_starts_its_own_loop_and_resources(task):
    @resource
    async def owner():
        yield os.getpid()

    @task
    async def process():
        return await owner()

    assert process() == os.getpid()
    if (child := os.fork()) == 0:
        try:
            os._exit(0 if process() == os.getpid() else 1)
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    assert process() == os.getpid()


class Order(pydantic.BaseModel):
    total: int


def test_signature_is_kept_for_celery_and_pydantic(task):
    @task(bind=True, pydantic=True)
    async def double(self, order: Order) -> Order:
        return Order(total=2 * order.total)

    @task
    async def plain(first, second=2):
        return first + second

    assert double.delay({"total": 2}).get() == {"total": 4}
    assert not inspect.iscoroutinefunction(plain.run)
    with pytest.raises(TypeError, match="missing 1 required positional argument: 'first'"):
        plain.delay(second=1)


def test_inner_decorator_may_add_arguments(task):
    async def charge(session, amount):
        return session, amount

    @task
    @functools.wraps(charge)
    def with_session(*args):
        return charge("session", *args)

    assert with_session.delay(5).get() == ("session", 5)


async def coroutine():
    pass


async def generator():
    yield


@pytest.mark.parametrize(
    ("declare", "advice"),
    [
        (lambda app: async_task(lambda: None), "it needs `async def`"),
        (lambda app: async_task(generator), "without `yield`"),
        (lambda app: async_task(async_task(coroutine)), "it needs `async def`"),
        (lambda app: async_task(functools.partial(coroutine)), "`__name__`"),
        (lambda app: async_task(app.task(coroutine, shared=False)), "below the decorator"),
        (lambda app: resumable(app.task, bind=True)(async_task(coroutine)), "cannot be a corou"),
        (lambda app: resource(coroutine), "yields the resource"),
    ],
)
def test_misuse_is_rejected(app, declare, advice):
    with pytest.raises(ConfigError, match=advice):
        declare(app)


def test_check_finds_the_tasks_that_nothing_awaits(app, monkeypatch):
    class Awaiting(Task):
        def __call__(self):
            return asyncio.run(self.run())

    def found():
        return [each.subjects[0] for each in check_app(app) if each.rule is Rule.UNAWAITED]

    monkeypatch.delenv("CELERY_CUSTOM_WORKER_POOL", raising=False)
    declare = functools.partial(app.task, shared=False)
    declare(coroutine, name="bare")
    declare(coroutine, name="wrapped", pydantic=True, autoretry_for=(OSError,))
    singleton(app.task, shared=False)(coroutine)
    declare(coroutine, name="awaited", base=Awaiting)
    declare(async_task(coroutine), name="decorated", pydantic=True, autoretry_for=(OSError,))
    assert found() == ["task 'bare'", f"task '{__name__}.coroutine'", "task 'wrapped'"]
    app.conf.worker_pool = "shop.pools:AwaitingPool"
    assert found() == []


def test_resources_open_once_outside_any_task_and_close_in_reverse_order(task):
    events = []

    @resource
    async def engine():
        events.append(("engine", bool(current_task)))
        await asyncio.sleep(0.05)
        yield object()
        events.append("engine closed")

    @resource
    async def sessions():
        yield await engine()
        await asyncio.sleep(0)
        events.append("sessions closed")

    @task
    async def use():
        return await sessions()

    assert len(set(at_once(lambda _: use(), 20))) == 1
    close_resources()
    assert events == [("engine", False), "sessions closed", "engine closed"]


def test_resource_is_opened_again_after_an_error_or_its_openers_timeout(task):
    attempts = []

    @resource
    async def database():
        attempts.append(None)
        if len(attempts) == 1:
            raise ConnectionRefusedError
        await asyncio.sleep(3600 if len(attempts) == 2 else 0)
        yield len(attempts)

    async def later():
        while len(attempts) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0)
        return await database()

    @task
    async def use():
        with pytest.raises(ConnectionRefusedError):
            await database()
        opener, waiter = asyncio.create_task(database()), asyncio.create_task(later())
        await asyncio.wait([opener, waiter], timeout=0.05)
        opener.cancel()
        return await asyncio.wait_for(waiter, 20)

    assert use() == 3


def test_another_loop_gets_its_own_resource(task):
    closed = []

    @resource
    async def loop():
        yield asyncio.get_running_loop()
        closed.append(asyncio.get_running_loop())

    of_tasks, other = task(loop)(), asyncio.run(loop())
    assert of_tasks is not other
    assert closed == [other]
