"""Takes and restores backups of in-process clusters."""

from collections.abc import Callable
from pathlib import Path

import msgspec

from broker import protocol as p
from broker.backup.create import create_backup
from broker.backup.file_format import Backup
from broker.backup.restore import write_shards
from broker.backup.restored_state import pause_cluster, rebuild_cluster
from broker.config import Config
from broker.core.cluster.backup import BackupAnswer, BackupRequest, BackupTicket
from broker.core.shard.contract import Refusal
from broker.core.shard.opening import voters
from raftlog.memory_store import MemoryStore
from tests.broker.lock_cluster import LockClient, LockCluster
from tests.broker.services.history.task_cluster import TaskCluster

SHARDS = 4


class Engines:
    """A backup source that requests each part from a different node.

    The `between` callback runs before each request.
    """

    def __init__(self, old: LockCluster, between: Callable[[], object] = lambda: None) -> None:
        self.old, self.between, self.asked = old, between, 0
        self.info = BackupTicket("shop", SHARDS, "1", "")

    def part(self, shard: int, wish: BackupRequest) -> BackupAnswer:
        self.asked += 1
        self.between()
        told: list[msgspec.Raw | Refusal] = []
        nodes = sorted(self.old.engines)
        self.old.engines[nodes[self.asked % len(nodes)]].backups.ask(shard, wish, told.append)
        self.old.run_until(lambda: bool(told))
        assert isinstance(told[0], msgspec.Raw), told
        return msgspec.msgpack.decode(told[0], type=BackupAnswer)


def new_cluster(file: Path) -> LockCluster:
    """Return a new three-node cluster restored from the backup file."""

    def disk(config: Config) -> MemoryStore:
        store = MemoryStore(voters(config), f"new disk of {config.node_id}".encode())
        with Backup(file) as backup:
            write_shards(store, config, backup, rebuild_cluster(backup), lambda text: None)
        return store

    return LockCluster(shards=SHARDS, disks=disk)


def consume_all(party: LockClient, *queues: str) -> dict[str, list[tuple[bytes, int]]]:
    """Consume the queues and return each queue's messages as (payload, delivery count)."""
    found = {}
    for queue in queues:
        number = party.next()
        party.ask(p.Consume(party.next(), number, queue, 10_000))
        party.three_nodes.run(2)
        found[queue] = [
            (answer.payload, answer.count)
            for answer in party.heard
            if isinstance(answer, p.MessageDelivery) and answer.consumer == number
        ]
    return found


def take_backup(old: TaskCluster, file: Path) -> None:
    source = Engines(old)
    source.info = BackupTicket("shop", old.configs["n1"].shards, "1", "")
    create_backup(source, file, lambda text: None)


def restore_cluster(file: Path, *, paused: bool = False, **settings: int) -> TaskCluster:
    def disk(config: Config) -> MemoryStore:
        store = MemoryStore(voters(config), f"new disk of {config.node_id}".encode())
        with Backup(file) as backup:
            state = rebuild_cluster(backup)
            if paused:
                state = pause_cluster(state, backup.end.until_ms)
            write_shards(store, config, backup, state, lambda text: None)
        return store

    return TaskCluster(hours_ago=0, disks=disk, **settings)
