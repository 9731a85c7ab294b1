"""The task as an async actor of Dramatiq, with the default middleware."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import AsyncIO
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from benchmarks.async_tasks import workload

# By default, redis-py rejects more than 100 concurrent calls.
URL = f"{workload.BROKER}?max_connections={2 * workload.SLOTS}"

broker = RedisBroker(url=URL)
broker.add_middleware(AsyncIO())
if workload.STORES_RESULTS:
    broker.add_middleware(Results(backend=RedisBackend(url=URL), store_results=True))
dramatiq.set_broker(broker)


@dramatiq.actor(actor_name="fetch", queue_name=workload.QUEUE)
async def fetch(number: int) -> int | None:
    size = await workload.fetch(workload.shared_client())
    return size if workload.STORES_RESULTS else None  # Dramatiq warns about a discarded result


if __name__ == "__main__":
    for number in range(workload.TASKS):
        fetch.send(number)
