"""Drives a shard's maintenance without Raft."""

from types import SimpleNamespace
from typing import Any

from broker.config import Config
from broker.core.shard.garbage import Sweeper
from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.core.shard.maintenance import Maintenance
from broker.core.shard.shard import Shard
from broker.server.services import MACHINES
from broker.wire import commands as c
from broker.wire.commands import encode_batch
from raftlog.memory_store import MemoryGroup
from raftlog.messages import Entry, EntryKind, Membership
from raftlog.write import GroupWrite, Mark

MEMBERS = Membership(voters=(1,))
TICK_MS = 50


class Group:
    """Shard that the test drives directly, without Raft."""

    def __init__(self, storage: MemoryGroup | None = None) -> None:
        self.storage = storage or MemoryGroup(MEMBERS)
        # The components under test need only these attributes of Raft.
        raft: Any = SimpleNamespace(
            applied=0, term=1, membership=MEMBERS, compactable_to=lambda: 99
        )
        machine = ShardMachine(
            MACHINES, shard=1, shards=2, limits=Limits(), place=lambda vhost, name: 1
        )
        self.shard = Shard(1, raft, machine, self.storage, entry_bytes_max=1, entry_commands_max=1)
        self.seq = 0

    def entry(self, *commands: c.AnyCommand) -> int:
        """Write and apply an entry, and return its index."""
        index = self.storage.last_index() + 1
        data = encode_batch(index, [c.encode(command) for command in commands])
        entry = Entry(index, 1, EntryKind.NORMAL, data)
        self.write(GroupWrite(1, entries=(entry,)))
        self.shard.apply(entry)
        return index

    def write(self, write: GroupWrite) -> None:
        self.storage.check(write)
        self.storage.write(write)

    def enqueue(self, queue: int = 1, size: int = 100) -> c.Enqueue:
        self.seq += 1
        return c.Enqueue(7, self.seq, 0, (queue,), "", "", 0, None, bytes(size))

    def take(self, *ids: int) -> None:
        """Fetch and acknowledge the messages `ids`, which must be first in queue 1."""
        for _ in ids:
            self.seq += 1
            self.entry(c.Fetch(7, self.seq, 0, 1))
        self.seq += 1
        self.entry(c.Settle(7, self.seq, 0, 1, int(c.Outcome.ACK), ids))

    def compact(self) -> None:
        """Write a checkpoint of the current state and compact the log up to it."""
        index, state = self.shard.applied, self.shard.machine.snapshot()
        self.write(
            GroupWrite(
                1,
                chunks=((index, 0, state),),
                mark=Mark(index, 1, MEMBERS, 1),
                compact_to=index,
            )
        )

    def sweep(self, sweeper: Sweeper) -> int:
        """Run the sweeper until it is idle and return the number of steps."""
        steps = 0
        while sweeper.has_work:
            entries, bodies, gone = sweeper.step()
            self.write(GroupWrite(1, drop_entries=entries, bodies=bodies, drop_bodies=gone))
            steps += 1
            assert steps < 10_000
        return steps

    def kept(self) -> list[int]:
        return self.storage.kept_entries(0, 1000)

    def bodies(self) -> list[int]:
        return self.storage.body_ids(0, 1000)

    def prove_bodies(self) -> None:
        """Check that every live message is readable from the store, bypassing the cache."""
        self.shard._batches.clear()
        for id in self.shard.machine.ids_between(0, (1 << 64) - 1):
            assert isinstance(self.shard.message(id), c.Enqueue)


def drive(group: Group, housekeeping: Maintenance, now_ms: int, ticks: int = 1) -> int:
    """Run `ticks` ticks, each followed by a maintenance write, and return the new time."""
    for _ in range(ticks):
        now_ms += TICK_MS
        housekeeping.tick(now_ms)
        if housekeeping.due:
            write = housekeeping.add_to(GroupWrite(1))
            if write is not None:
                group.write(write)
        assert not housekeeping.due
    return now_ms


def config(**limits: int) -> Config:
    return Config(shards=2, **limits)
