"""Correct calls, which type checkers must accept with and without celery-types."""

from raftmq import aio, run_interrupted, workflow
from raftmq.aio import send, wait
from tests.raftmq.typed import tasks


def call_tasks() -> list[str]:
    tasks.render.delay_on_commit("home")
    tasks.render.apply_async(("home",), countdown=1)
    tasks.with_shared_options.delay("home")
    tasks.with_computed_option.delay(1)
    tasks.sync_bound.delay(user=1).get().bit_length()
    tasks.validate_unique.delay({"number": 1}).get()["number"]
    tasks.validate_resumable({"number": 1})["number"]
    run_interrupted(tasks.export.s(3)).append(1)
    base: tasks.Audited = tasks.audited
    return [
        base.audit(),
        tasks.audited.audit(),
        tasks.audited.unique_id("home"),
        tasks.render.name,
        tasks.render.unique_id("home", version=1),
        tasks.sync.delay(1).id,
        tasks.sync(1),
    ]


async def await_tasks() -> list[str]:
    result = await send(tasks.sync.s(1), countdown=1)
    outcome = await wait(result, propagate=False)
    if isinstance(outcome, Exception):
        raise outcome
    return [result.id, await result, await wait(result, 5), await wait(tasks.sync.delay(1))]


async def use_cache(account: tasks.Savings) -> list[float]:
    account.total.forget(1)
    account.currencies().append(tasks.Account.currencies()[0])
    account.describe(tasks.Account.describe(1))
    await account.async_total.forget(month=1)
    return [
        account.total(1),
        tasks.Account.total(account, 1),
        await account.async_total(1),
        tasks.Account.count(1),
        account.count(1),
        tasks.Account.rate("EUR"),
        account.rate("EUR"),
        account.fee("EUR"),
        tasks.Account.fee("EUR"),
        len(account.owner() + account.total.cache_key(1)),
    ]


async def follow_workflows() -> list[int]:
    job = workflow(tasks.app, tasks.sync.delay(1))
    counts = [status.done for status in job.watch()] + [job.status().done, job.cancel().revoked]
    other = aio.workflow(tasks.app, await send(tasks.sync.s(1)))
    return counts + [status.done async for status in other.watch()] + [(await other.status()).done]
