"""Tests for creating a backup from a cluster's surviving disks and restoring it."""

from __future__ import annotations

from pathlib import Path

from broker import protocol as p
from broker.backup.surviving_disks import Disk, find_replicas, has_majority
from broker.cli.node.recover import save
from broker.cluster.members.identity import founding_identity
from broker.wire.placement import shard_of
from tests.broker.backup.support import SHARDS, consume_all, new_cluster
from tests.broker.lock_cluster import LockCluster


def test_salvage_uses_most_recent_replica_of_each_shard(tmp_path: Path) -> None:
    """Node n1 is lost, n3 is out of date, and shard 2 is missing from every disk."""
    old = LockCluster(shards=SHARDS)
    ann = old.join("n1")
    queues = {shard_of("/", f"q{n}", SHARDS - 1): f"q{n}" for n in range(30)}
    for queue in queues.values():
        ann.ask(p.DeclareQueue(ann.next(), queue))
    old.run(5)
    old.cut_off("n3")
    for queue in queues.values():
        ann.ask(p.Publish(ann.next(), "", queue, False, 0, None, b"body"))
    old.run(5)
    charter = founding_identity(old.configs["n2"])
    disks = [Disk(name, old.disks[name], charter) for name in ("n3", "n2")]
    assert has_majority(disks, find_replicas(disks))
    assert not has_majority(disks[:1], find_replicas(disks[:1]))
    for disk in disks:
        del disk.store.storages[2]
    copies = find_replicas(disks)
    assert [[copy.node for copy in copies[n]] for n in (1, 2, 3)] == [
        ["n2", "n3"],
        [],
        ["n2", "n3"],
    ]
    save(tmp_path / "left", disks, copies, "some", lambda text: None)

    new = new_cluster(tmp_path / "left")
    bob = new.join("n1")
    new.run(30)  # the leader of shard 2 recreates its queue
    for shard, queue in queues.items():
        bob.ask(p.Publish(bob.next(), "", queue, False, 0, None, b"new"))
        bodies = [b"new"] if shard + 1 == 2 else [b"body", b"new"]
        assert [body for body, _ in consume_all(bob, queue)[queue]] == bodies
    assert not new.ended


def test_salvage_from_checkpoint_keeps_only_unconsumed_messages(tmp_path: Path) -> None:
    """Some bodies predate the start of the log, and some of those were already consumed."""
    old = LockCluster(shards=SHARDS, replay_commands_max=20, log_bytes_max=2000)
    ann = old.join("n1")
    ann.ask(p.DeclareQueue(ann.next(), "q"))
    bodies = [b"%d" % number for number in range(90)]
    for body in bodies:
        ann.ask(p.Publish(ann.next(), "", "q", False, 0, None, body))
    for _ in bodies[:30]:
        ann.ask(p.Get(ann.next(), "q"))
        message = ann.heard[-1]
        assert isinstance(message, p.Fetched)
        ann.ask(p.SettleMessages(ann.next(), message.shard, message.queue, 0, (message.id,)))
    old.run(50)
    disks = [Disk("n2", old.disks["n2"], founding_identity(old.configs["n2"]))]
    group = disks[0].store.storages[1 + shard_of("/", "q", SHARDS - 1)]
    assert group.checkpoint is not None and group.first_index() > 1
    save(tmp_path / "left", disks, find_replicas(disks), "some", lambda text: None)

    new = new_cluster(tmp_path / "left")
    found = consume_all(new.join("n1"), "q")["q"]
    assert [body for body, _ in found] == bodies[30:]
