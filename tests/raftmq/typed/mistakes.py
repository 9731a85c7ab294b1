"""What type checkers infer with celery-types. They must reject exactly the lines marked `wrong`."""

from typing import Any, assert_type

from celery import chord, group

from raftmq import (
    ResumableTask,
    SingletonTask,
    UniqueTask,
    WorkflowState,
    WorkflowStatus,
    aio,
    async_task,
    resumable,
    run_interrupted,
    singleton,
    unique,
    workflow,
)
from raftmq.aio import run_sync, send, wait
from tests.raftmq.typed import tasks
from tests.raftmq.typed.tasks import app


def arguments() -> None:
    tasks.render.delay(1)  # wrong
    tasks.render.delay("home", verison=1)  # wrong
    tasks.render.delay_on_commit()  # wrong
    tasks.render.unique_id(1)  # wrong
    tasks.render.dealy("home")  # wrong
    tasks.render_bound.si(1)  # wrong
    tasks.sync("1")  # wrong
    tasks.sync.delay("1")  # wrong
    tasks.sync_bound.delay()  # wrong
    tasks.export.delay("3")  # wrong
    tasks.export_shared.delay(1, 2)  # wrong
    tasks.fetch.delay("url", retry=1)  # wrong
    tasks.fetch_once.delay(1)  # wrong
    tasks.fetch_alone.delay(1)  # wrong
    tasks.audited.delay(1)  # wrong
    tasks.audited_bound.delay("1")  # wrong
    tasks.audited_export.delay("1")  # wrong
    tasks.cached_task.delay(1)  # wrong


def results() -> None:
    assert_type(tasks.render.delay("home").get(), int)
    assert_type(tasks.render_bound("home"), int)
    assert_type(tasks.sync(1), str)
    assert_type(tasks.sync_bound.apply((1,)).get(), int)
    assert_type(tasks.export_shared.delay(1).get(), int)
    assert_type(tasks.fetch.delay("url").get(), bytes)
    assert_type(tasks.fetch_once.delay("url").get(), float)
    assert_type(tasks.fetch_alone.delay("url").get(), int)
    assert_type(tasks.audited_bound.delay(1).get(), str)
    assert_type(run_interrupted(tasks.export.s(3)), list[int])
    run_interrupted(tasks.export)  # wrong


def chains() -> None:
    (tasks.render.s("home").set(queue="pages") | tasks.sync.s() | tasks.fetch.s()).delay()
    (tasks.sync_by_base.s(1) | tasks.export.si(3)).delay()
    steps = tasks.sync.s(1)
    steps = steps | tasks.sync_by_base.s()
    steps.delay()


def definitions(a: UniqueTask, b: SingletonTask, c: ResumableTask) -> None:
    a.checkpoint(1)  # wrong
    b.check_lock().upper()  # wrong
    c.checkpoint()  # wrong
    c.checkpoint(1, done="half")  # wrong
    c.progress = 1  # wrong
    c.retry(start_over="yes")  # wrong
    unique(app.task, quiet="1s")  # wrong
    singleton(app.task, limit="2")  # wrong
    resumable(app.task, bind="yes")  # wrong
    async_task(len)  # wrong


async def awaiting() -> None:
    result = await send(tasks.sync.s(1))
    assert_type(await result, str)
    assert_type(await wait(result), str)
    assert_type(await wait(tasks.export.delay(1), timeout=5), list[int])
    assert_type(await (await send(tasks.render, args=["home"])), int)
    assert_type(await (await send(tasks.render, kwargs={"page": "home"})), int)
    assert_type(await (await send(tasks.clean_up, countdown=1)), int)
    await send(tasks.render)  # wrong
    await send(tasks.fetch, countdown=1)  # wrong
    assert_type(await (await send(tasks.summarize.s({}))), dict[str, Any])
    assert_type(await wait(tasks.summarize.delay({})), dict[str, Any])
    members = await send(group(tasks.sync.s(1)))
    assert_type(members.completed_count(), int)
    assert_type(await members, list[Any])
    assert_type(await wait(members), list[Any])
    chained = await send(tasks.sync_by_base.s(1) | tasks.fetch.s())
    assert_type(await chained, Any)
    await wait(await send(chord([tasks.sync.s(1)], tasks.sync.s())))
    assert_type(await tasks.connection(), bytes)
    assert_type(await run_sync(tasks.sync, 1), str)
    await run_sync(tasks.sync, "1")  # wrong
    await send(tasks.sync.delay(1))  # wrong
    await wait(tasks.sync.s(1))  # wrong
    await wait(result, "5")  # wrong
    (await wait(result, propagate=False)).bit_length()  # wrong


async def caching(account: tasks.Savings) -> None:
    assert_type(tasks.price("tea"), int)
    assert_type(await tasks.async_price("tea"), int)
    assert_type(account.total(1), float)
    assert_type(account.total.forget(1), bool)
    assert_type(await account.async_total(1), float)
    assert_type(await account.async_total.forget(1), bool)
    assert_type(tasks.Account.count(1), int)
    assert_type(account.rate("EUR"), float)
    assert_type(tasks.cache.get_or_compute("key", account.owner), str)
    assert_type(await tasks.async_cache.get_or_compute("key", tasks.connection), bytes)
    assert_type(account.limits({}), dict[str, Any])
    tasks.price(1)  # wrong
    tasks.price.forget()  # wrong
    await tasks.async_price(1)  # wrong
    account.total("May")  # wrong
    account.total.cache_key("May")  # wrong
    account.total.forget()  # wrong
    await account.async_total("May")  # wrong
    tasks.Account.count("May")  # wrong
    account.rate(1)  # wrong
    await tasks.async_cache.get_or_compute("key", account.owner)  # wrong


async def workflows() -> None:
    job = workflow(app, group(tasks.sync.s(1)).apply_async())
    assert_type(job.status().state, WorkflowState)
    assert_type(next(job.watch()), WorkflowStatus)
    async for status in aio.workflow(app, job.id).watch():
        assert_type(status.running[0].task, str)
        print(status.done / status.total)  # wrong
    workflow(app, 7)  # wrong
    workflow(app, tasks.sync.s(1))  # wrong
    job.cancel(timeout="1")  # wrong
    await job.status()  # wrong
    print(aio.workflow(app, job.id).status().done)  # wrong
