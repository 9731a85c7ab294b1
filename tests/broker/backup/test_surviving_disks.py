"""Tests for creating a backup from a cluster's surviving disks and restoring it."""

from pathlib import Path

from broker import protocol as p
from broker.backup.surviving_disks import Disk, Survivors, find_replicas
from broker.cli.node.recover import save
from broker.config import Config
from broker.core.cluster.members.identity import founding_identity
from broker.server.recovery.messages import NodeReport, ReplicaReport
from broker.wire.placement import shard_of
from raftlog.messages import Membership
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
    assert find_replicas(disks).has_majority()
    assert not find_replicas(disks[:1]).has_majority()
    for disk in disks:
        del disk.store.storages[2]
    copies = find_replicas(disks)
    assert [[copy.node for copy in copies.replicas[n]] for n in (1, 2, 3)] == [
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
        ann.ask(p.FetchMessage(ann.next(), "q"))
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


def test_transfer_to_a_shard_from_an_older_disk_is_sent_again(tmp_path: Path) -> None:
    old = LockCluster(shards=SHARDS)
    ann = old.join("n1")
    queues = {1 + shard_of("/", f"q{n}", SHARDS - 1): f"q{n}" for n in range(30)}
    source, target = queues[1], queues[2]
    dead = {"x-message-ttl": 1, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": target}
    ann.ask(p.DeclareQueue(ann.next(), target))
    ann.ask(p.DeclareQueue(ann.next(), source, arguments=dead))
    for body in (b"early", b"late"):
        ann.ask(p.Publish(ann.next(), "", source, False, 0, None, body))
        old.run(100)
        old.cut_off("n3")
    del old.disks["n2"].storages[2]
    charter = founding_identity(old.configs["n2"])
    disks = [Disk(name, old.disks[name], charter, can_vote=False) for name in ("n2", "n3")]
    save(tmp_path / "left", disks, find_replicas(disks), "some", lambda text: None)

    new = new_cluster(tmp_path / "left")
    new.run(30)
    assert [body for body, _ in consume_all(new.join("n1"), target)[target]] == [b"early", b"late"]


def test_log_of_a_later_term_wins_unless_it_lacks_committed_entries() -> None:
    def best(**logs: tuple[int, int, int]) -> str:
        charter, voters = founding_identity(Config()), Membership((1, 2, 3))
        reports = {
            node: NodeReport("", charter, {0: ReplicaReport(node, *log, 0, voters)})
            for node, log in logs.items()
        }
        return Survivors(reports).replicas[0][0].node

    assert best(n1=(3, 11, 11), n2=(2, 50, 10)) == "n1"
    assert best(n1=(3, 11, 11), n2=(2, 50, 49)) == "n2"
