"""A test cluster whose disks have a fixed capacity. Exceeding it fails the test."""

from collections import Counter, defaultdict, deque

from broker import protocol as p
from broker.errors import Refused, is_storage_full
from broker.wire.pressure import DISK, Gauge
from tests.broker.services.history.task_cluster import TaskCluster
from tests.support.stored_bytes import stored_bytes

CAPACITY = 20 << 20
RESERVE = CAPACITY // 10
BODY = bytes(50_000)


class SmallDisks(TaskCluster):
    def __init__(self, **settings):
        self.foreign = Counter()  #: bytes used by other programs, keyed by node
        self.more_gauges = {}
        self.delay_ms = Counter()  #: how late each node receives frames
        self._delayed = defaultdict(deque)
        super().__init__(audit_ms=3000, **settings)
        self.on_frame = self._delay

    def _delay(self, source, target, frame):
        if not self.delay_ms[target] and not self._delayed[target]:
            return frame
        self._delayed[target].append((self.now_ms, frame))
        return b""

    def free(self, name):
        return CAPACITY - self.foreign[name] - stored_bytes(self.disks[name])

    def leave_free(self, name, reserves):
        """Simulate another program filling the disk until `reserves` times `RESERVE` is free."""
        self.leave_all_free(reserves, [name])

    def leave_all_free(self, reserves, names=()):
        """Like `leave_free`, on several nodes. The default is all running nodes."""
        for name in names or self.engines:
            self.foreign[name] += self.free(name) - int(reserves * RESERVE)
        self.run(2)

    def level(self, name="n1"):
        return self.engines[name].pressure.level

    def usage(self, name="n1"):
        return {each.name or each.kind: each for each in self.engines[name].pressure.usage}

    def _tick(self, name):
        def tick(engine):
            super(SmallDisks, self)._tick(name)(engine)
            disk = Gauge(resource=DISK, capacity=CAPACITY, free=self.free(name), reserve=RESERVE)
            engine.pressure.stored_bytes = CAPACITY - self.foreign[name] - disk.free
            engine.note_resources([disk, *self.more_gauges.get(name, ())])
            delayed = self._delayed[name]
            while delayed and self.now_ms - delayed[0][0] >= self.delay_ms[name]:
                engine.peer_frame(delayed.popleft()[1])

        return tick

    def _end_round(self, name, engine, writes):
        super()._end_round(name, engine, writes)
        assert not writes or self.free(name) >= 0, f"the disk of {name} is full"


def publish(queue="q", body=BODY, exchange="", **headers):
    payload = p.encode_content(p.Content({}, headers, body))
    return lambda seq: p.Publish(seq, exchange, queue, False, 0, None, payload)


def rejection(client, build):
    """Run an operation; return its storage-full error message, or "" if it succeeds."""
    try:
        client.call(build)
    except Refused as error:
        if not is_storage_full(error.code, error.text):
            raise
        return error.text
    return ""


def fill(client, build_of=lambda number: publish()):
    """Send operations until one is rejected, and return the number that were accepted."""
    for number in range(2 * CAPACITY // len(BODY)):
        if rejection(client, build_of(number)):
            return number
        if number % 4 == 0:
            client.three_nodes.run(1)
    raise AssertionError("nothing was rejected")
