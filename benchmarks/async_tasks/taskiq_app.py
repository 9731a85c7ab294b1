"""The task for Taskiq, on Redis streams, because its other Redis brokers do not acknowledge."""

import asyncio

from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

from benchmarks.async_tasks import workload

POOL = {"max_connection_pool_size": 2 * workload.SLOTS}

broker = RedisStreamBroker(workload.BROKER, workload.QUEUE, **POOL)
if workload.STORES_RESULTS:
    broker = broker.with_result_backend(RedisAsyncResultBackend(workload.BROKER, **POOL))


@broker.task(task_name="fetch")
async def fetch(number: int) -> int:
    return await workload.fetch(workload.shared_client())


async def publish() -> None:
    await broker.startup()
    for number in range(workload.TASKS):
        await fetch.kiq(number)
    await broker.shutdown()


if __name__ == "__main__":
    asyncio.run(publish())
