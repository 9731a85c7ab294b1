"""A result store for tests of the state machine."""

from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.server.services import MACHINES
from broker.services.results.machine import ResultMachine
from broker.services.results.routes import key_digest
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.base import UpgradeFinalize
from broker.wire.features import NEWEST


class Store:
    """Two replicas, one of which is restored from a checkpoint before each entry."""

    def __init__(self, limit, level=NEWEST):
        limits, self.seq = Limits(results_per_shard_max=limit), 0
        self.machine, self._twin = (
            ShardMachine(MACHINES, shard=1, shards=2, limits=limits, place=lambda *_: 1)
            for _ in range(2)
        )
        self.apply(UpgradeFinalize(int(level)))

    def apply(self, *commands):
        index = self.machine.applied + 1
        self._twin.restore(self.machine.snapshot())
        effects = self.machine.apply(index, index, list(commands))
        self._twin.apply(index, index, list(commands))
        assert self._twin.snapshot() == self.machine.snapshot()
        self.machine.check()
        return [each for each in effects if isinstance(each, e.Refuse)]

    def head(self):
        self.seq += 1
        return 9, self.seq, self.seq

    def put(self, *keys, final=False, of_task=True):
        """Store a result under each key and return the rejections."""
        digests = [key_digest("/", key) for key in keys]
        return self.apply(
            *(c.ResultPut(*self.head(), key, 60_000, final, True, b"", of_task) for key in digests)
        )

    def present(self, keys):
        return "".join(key for key in keys if self.results.find(key_digest("/", key)))

    @property
    def results(self):
        return self.machine[ResultMachine]
