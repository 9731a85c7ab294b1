"""Leases expire on time in an idle cluster, although its nodes postpone their ticks."""

from threading import RLock

import pytest

from broker.client.cache.copies import CacheSettings
from broker.client.cache.plans import CachePlans
from broker.client.locks.calls import Acquire, LockSpec
from broker.wire.locks import Mode
from tests.simulation.steady_load import SteadyLoad
from tests.simulation.timed.client import TimedClient

TTL_MS = 600
LATE_MS = 130
"""Two ticks (one starts the timer and one checks it), the 1% margin and the replication."""


def clients(load: SteadyLoad, *names: str) -> list[TimedClient]:
    place = load.world, load.network, load.nodes, load.history
    made = [
        TimedClient(name, *place, queues=[], publishes_per_s=0, consumes=False) for name in names
    ]
    load.run(430)
    return made


def acquire(client: TimedClient, name: str, ttl_ms: int) -> Acquire:
    call = Acquire(LockSpec("domain", name, Mode.EXCLUSIVE, 0, ttl_ms), 0, None, tries=False)
    client.core.locks.add(call)
    client._transmit()
    return call


def submit(client: TimedClient, settings: CacheSettings, plan):
    (call,) = plan.asks(client.core.cache.table(settings, RLock(), lambda: None))
    client.core.cache.submit(call)
    client._transmit()
    return call


def test_lock_of_a_suspended_holder_is_released_on_time() -> None:
    load = SteadyLoad(rate=0, warm_up_ms=7000)
    for name in "abcd":
        holder, waiter = clients(load, f"holder {name}", f"waiter {name}")
        held = acquire(holder, name, TTL_MS)
        load.time_until(lambda held=held: held.done)
        holder.pause(60_000)
        wanted = acquire(waiter, name, 60_000)
        waited_ms = load.time_until(lambda wanted=wanted: wanted.done)
        assert wanted.error is None and TTL_MS < waited_ms < TTL_MS + LATE_MS


@pytest.mark.slow
def test_write_waits_for_a_suspended_reader_only_until_its_lease_ends() -> None:
    load = SteadyLoad(rate=0, warm_up_ms=7000)
    settings = CacheSettings("cache", lease_ms=TTL_MS)
    plans = CachePlans(settings)
    for key in "abcd":
        reader, writer = clients(load, f"reader {key}", f"writer {key}")
        read = submit(reader, settings, plans.fetch([key]))
        load.time_until(lambda read=read: read.done)
        reader.pause(60_000)
        write = submit(writer, settings, plans.put_one(key, 1, 0))
        waited_ms = load.time_until(lambda write=write: write.done)
        assert write.error is None and TTL_MS - 20 < waited_ms < TTL_MS + LATE_MS
