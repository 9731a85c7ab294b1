"""`raftmq node` with a faulty state machine that drops messages containing b"odd".

It stands in for anything that can make a replica diverge, such as corrupted memory or a bug that
affects only one node.
"""

import broker.core.shard.opening
from broker.cli import main
from broker.core.shard.machine import ShardMachine
from broker.wire.commands import AnyCommand, Enqueue
from broker.wire.effects import Effect


class FaultyMachine(ShardMachine):
    """A state machine that ignores enqueues whose body contains b"odd"."""

    def apply(self, index: int, now_ms: int, commands: list[AnyCommand]) -> list[Effect]:
        heard = [c for c in commands if not (isinstance(c, Enqueue) and b"odd" in c.payload)]
        return super().apply(index, now_ms, heard)


if __name__ == "__main__":
    broker.core.shard.opening.ShardMachine = FaultyMachine  # type: ignore[misc,attr-defined]
    main()
