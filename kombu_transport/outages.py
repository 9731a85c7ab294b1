"""A circuit breaker for the clusters and shards that this process has found unavailable.

While an outage is known, a call's deadline counts from the start of the outage instead of the start
of the call. Once one call has timed out, similar calls thus fail immediately, whereas a call with a
longer deadline still waits. One background thread per outage detects its end.
"""

import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import kombu_transport.require_broker  # noqa: F401
from broker.client import Client
from broker.client.session.url import Address
from broker.errors import DeadlineExceeded, RaftMQError, Unavailable
from broker.system.background import daemon_thread
from broker.system.native_threads import after_fork
from broker.wire.placement import shard_of
from kombu_transport import url
from kombu_transport.runtime.link import is_exiting

PROBE_PAUSE_S: Final = 0.2

IDLE_S: Final = 300.0
"""Time without an affected call after which an outage is forgotten."""


@dataclass(slots=True, eq=False)
class Outage:
    """The unavailability of one shard, or of a whole cluster."""

    address: Address
    name: str  #: a queue or result key on the unavailable shard
    shards: int  #: the number of shards, or 0 if all are unavailable
    since: float
    reason: str
    used_at: float

    def affects(self, address: Address, name: str) -> bool:
        if address != self.address or not self.shards:
            return address == self.address
        vhost, count = address.vhost, self.shards - 1
        return bool(name) and shard_of(vhost, name, count) == shard_of(vhost, self.name, count)


known: Final[list[Outage]] = []
"""The current outages, oldest first."""


def find(client: Client, name: str) -> Outage | None:
    """Return the outage that affects a queue or result key. `name` may be "" if it is unknown."""
    for outage in tuple(known):
        if outage.affects(client.address, name):
            outage.used_at = time.monotonic()
            return outage
    return None


def reason_for(client: Client, error: Exception | None) -> str:
    """Describe an outage without the outcome of one request, because other calls repeat it."""
    if error is None or isinstance(error, DeadlineExceeded):
        return client._unavailable_reason or "the cluster did not respond"
    return str(error)


def report(client: Client, name: str, since: float, reason: str) -> None:
    """Record that a request, which started at the `time.monotonic` value `since`, has failed."""
    shards = 0
    with suppress(Unavailable):
        if client.is_linked and (core := client.io_thread().core).serving:
            shards = core.shards
    if shards and not name:
        return
    outage = Outage(client.address, name, shards, since, reason, time.monotonic())
    known.append(outage)
    if find(client, name) is outage:  # of several threads, only the first gets here
        with suppress(RuntimeError):  # the interpreter is exiting
            daemon_thread(lambda: _probe(outage), "raftmq-probe").start()
            return
    _forget(outage)


def _probe(outage: Outage) -> None:
    """Wait for the end of an outage. A rejection also shows that the cluster responds."""
    client = None
    try:
        client = Client(url.render(outage.address), reopens=True, name="probe")
        while outage in known and time.monotonic() - outage.used_at < IDLE_S and not is_exiting():
            with suppress(Unavailable):
                client.open()
                if outage.shards:
                    client.results.get(outage.name)  # queues and results are placed alike
                return
            time.sleep(PROBE_PAUSE_S)
    except RaftMQError:
        pass
    finally:
        _forget(outage)
        if client is not None:
            client.close()


def _forget(outage: Outage) -> None:
    with suppress(ValueError):
        known.remove(outage)


after_fork(known.clear)  # the child has no probing threads
