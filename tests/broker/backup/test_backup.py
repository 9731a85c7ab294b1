"""Tests for backing up a three-node cluster under load and restoring it as a new cluster."""

import random
import resource
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from broker import protocol as p
from broker.backup.create import create_backup, verify_backup
from broker.backup.file_format import Backup, BackupHeader, BackupWriter, CorruptBackup
from broker.cli.commands.restore import restore
from broker.core.cluster.backup import (
    BackupAnswer,
    BackupPart,
    BackupProgress,
    BackupRequest,
    BodiesPart,
    CheckpointPart,
    EntriesPart,
    ShardReader,
)
from broker.core.shard import checkpoints
from broker.errors import ConfigError
from broker.wire.peers import TransferAnswers
from broker.wire.placement import shard_of
from raftlog.messages import Entry
from tests.broker.backup.support import SHARDS, Engines, consume_all, new_cluster
from tests.broker.lock_cluster import LockCluster
from tests.broker.three_nodes import NODES, drop_records
from tests.support.cluster import python_environment

TTL_MS = 1000
DEAD = {"x-message-ttl": 1, "x-dead-letter-exchange": ""}


def take_backup(old: LockCluster, file: Path, between: Callable[[], object] = lambda: None) -> None:
    create_backup(Engines(old, between), file, lambda text: None)


def test_restore_reports_data_directory_it_cannot_create(tmp_path: Path) -> None:
    file = tmp_path / "shop.backup"
    take_backup(LockCluster(shards=SHARDS), file)
    where = file / "n1"
    words = [str(file), "--shards", str(SHARDS), "--data-dir", str(where)]
    done = CliRunner().invoke(restore, words, env={"RAFTMQ_ENV_FILE": ""})
    assert done.exit_code == 1
    assert f"Error: {where}: Not a directory" in done.output


@pytest.mark.slow
def test_restored_cluster_has_state_of_original(tmp_path: Path) -> None:
    old = LockCluster(shards=SHARDS, replay_commands_max=80)
    ann, bob = old.join("n1"), old.join("n2")
    confirmed: list[bytes] = []

    def publish() -> None:
        body = b"%d" % len(confirmed)
        ann.ask(p.Publish(ann.next(), "", f"q{len(confirmed) % 3}", False, 0, None, body))
        old.run(1)
        assert isinstance(ann.answers[ann.seq], p.Confirmed)
        confirmed.append(body)

    for number in range(4):
        ann.ask(p.DeclareQueue(ann.next(), f"q{number}"))
    ann.ask(p.DeclareQueue(ann.next(), "own", exclusive=True))
    for _ in range(90):
        publish()
    ann.ask(p.Publish(ann.next(), "", "q3", False, 0, None, b"held"))
    bob.ask(p.Consume(bob.next(), 1, "q3", 10))
    ann.ask(p.PutResult(ann.next(), "task 7", b"done"))
    ann.ask(p.PutCached(ann.next(), "prices", "tea", b"4"))
    ann.ask(p.SetPolicy(ann.next(), "short", "^q", "queues", 0, {"max-length": 9_999}))
    bob.open(TTL_MS)
    outcome, token, *_ = bob.acquire("stock")
    before = len(confirmed)

    file = tmp_path / "shop"
    take_backup(old, file, lambda: (publish(), bob.renew()))
    assert any(shard.storage.checkpoint for shard in old.engines["n1"].shards.values())

    new = new_cluster(file)
    cat = new.join("n3")
    assert not any(new.engines["n1"]._cluster.registry.get(old.session) for old in (ann, bob))
    assert [node.name for node in new.engines["n1"]._cluster.members] == [*NODES]
    topology = new.engines["n1"]._cluster.topology
    for engine in new.engines.values():
        for shard in engine.shards.values():
            shard.machine.check()
    found = consume_all(cat, "q0", "q1", "q2", "q3")
    assert found.pop("q3") == [(b"held", 2)]
    bodies = sorted(int(body) for messages in found.values() for body, _ in messages)
    assert before <= len(bodies) < len(confirmed)
    assert bodies == list(range(len(bodies)))
    assert cat.ask(p.GetResults(cat.next(), ("task 7",))) == [b"done"]
    assert [policy.name for policy in topology.policies("/")] == ["short"]
    cat.open()
    waits = cat.acquire("stock")
    assert waits[0] != outcome
    new.run_until(lambda: bool(cat.news))
    assert cat.news[0][1] == outcome and cat.news[0][2] > token
    assert new.engines["n1"].counters.audits_equal and not new.ended


@pytest.mark.slow
@pytest.mark.parametrize("seed", [14, 21, 34])
def test_backup_keeps_messages_in_transit_between_shards(seed: int, tmp_path: Path) -> None:
    """No message is lost despite dropped transfer confirmations and skewed leader clocks."""
    chance = random.Random(seed)
    old = LockCluster(shards=SHARDS, replay_commands_max=chance.choice((40, 4000)))
    old.clocks = {name: chance.randrange(-200, 200) for name in NODES}
    old.on_frame = lambda source, target, frame: drop_records(
        frame, lambda record: isinstance(record, TransferAnswers) and chance.random() < 0.5
    )
    ann = old.join("n1")
    # Each shard has a source queue, whose messages expire, and a target queue that receives the
    # dead letters of the previous shard.
    sources, targets = (
        {shard_of("/", f"{kind}{n}", SHARDS - 1): f"{kind}{n}" for n in range(30)}
        for kind in ("source", "target")
    )
    pairs = [(sources[at], targets[(at + 1) % 3]) for at in range(3)]
    for source, target in pairs:
        ann.ask(p.DeclareQueue(ann.next(), target))
        to = {"x-dead-letter-routing-key": target}
        ann.ask(p.DeclareQueue(ann.next(), source, arguments=DEAD | to))
    confirmed = 0

    def publish() -> None:
        nonlocal confirmed
        for _ in range(chance.randrange(4)):
            queue = pairs[confirmed % 3][0]
            ann.ask(p.Publish(ann.next(), "", queue, False, 0, None, b"%d" % confirmed))
            confirmed += 1
        old.run(chance.randrange(3))

    for _ in range(20):
        publish()
    before = confirmed
    take_backup(old, tmp_path / "shop", publish)

    new = new_cluster(tmp_path / "shop")
    bob = new.join("n1")
    for source, _ in pairs:
        for _ in range(8):  # these reuse transfer numbers of the old cluster
            bob.ask(p.Publish(bob.next(), "", source, False, 0, None, b"-1"))
    # The new cluster's clock starts at 0 and must catch up, because shard time never decreases.
    new.run((old.now_ms - new.now_ms) // 50 + 60)
    found = consume_all(bob, *(target for _, target in pairs))
    for at, (_, target) in enumerate(pairs):
        assert [body for body, _ in found[target]].count(b"-1") == 8
        numbers = {int(body) for body, _ in found[target]} - {-1}
        published = range(at, confirmed, 3)
        # a prefix of what was published, with no gap
        assert numbers == set(published[: len(numbers)])
        assert numbers >= set(range(at, before, 3))
    sizes = [shard.machine.sizes() for shard in new.engines["n1"].shards.values()]
    assert not any(size["departures"] for size in sizes)


def test_corrupt_or_truncated_backup_is_rejected(tmp_path: Path) -> None:
    old = LockCluster(shards=SHARDS)
    ann = old.join("n1")
    ann.ask(p.DeclareQueue(ann.next(), "q"))
    ann.ask(p.Publish(ann.next(), "", "q", False, 0, None, b"body"))
    file = tmp_path / "shop"
    take_backup(old, file)
    whole = file.read_bytes()
    assert verify_backup(file, lambda text: None).bodies == 1
    assert file.stat().st_mode & 0o777 == 0o600
    chance = random.Random(1)
    for at in [0, 20, len(whole) - 1, *chance.sample(range(len(whole)), 40)]:
        file.write_bytes(whole[:at] + bytes([whole[at] ^ 4]) + whole[at + 1 :])
        with pytest.raises(CorruptBackup):
            verify_backup(file, lambda text: None)
        file.write_bytes(whole[:at])
        with pytest.raises(CorruptBackup):
            verify_backup(file, lambda text: None)


def test_backup_part_encoding_matches_earlier_releases() -> None:
    parts: list[tuple[BackupPart, list[object]]] = [
        (CheckpointPart(1, 8, 2, 0, b"state"), [1, 1, 8, 2, 0, b"state"]),
        (BodiesPart(1, [(5, b"body")]), [2, 1, [[5, b"body"]]]),
        (EntriesPart(1, [Entry(9, 2, 0, b"data")]), [3, 1, [[9, 2, 0, b"data"]]]),
    ]
    for part, plain in parts:
        answer = BackupAnswer(BackupProgress(5, 8, 1, True, 9), 9, 1000, 0, part)
        data = msgspec.msgpack.encode([[5, 8, 1, True, 9], 9, 1000, 0, plain])
        sent = msgspec.msgpack.decode(msgspec.msgpack.encode(answer))
        assert msgspec.msgpack.encode(sent[:5]) == data  # earlier versions ignore later fields
        assert msgspec.msgpack.decode(data, type=BackupAnswer) == answer


@pytest.mark.parametrize("leaders", [("n1", "n2"), ("n2", "n1")])
def test_backup_does_not_mix_checkpoints_of_two_leaders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, leaders: tuple[str, str]
) -> None:
    """Two releases can word a cached rejection differently, which shifts all later chunks."""
    monkeypatch.setattr(checkpoints, "CHUNK_BYTES_MAX", 32)
    old = LockCluster(shards=SHARDS, audit_ms=0)
    ann = old.join("n1")
    ann.ask(p.DeclareQueue(ann.next(), "kept"))
    ann.ask(p.DeclareExchange(seq := ann.next(), "amq.own", "direct"))
    old.run(2)
    (session,) = old.engines["n2"].shards[0].machine._sessions.values()
    session.done[seq] = msgspec.structs.replace(session.done[seq], text="other words " * 20)
    for node in leaders:
        maintenance = old.engines[node]._maintenance
        maintenance._writer = maintenance._by_shard[0]
        maintenance._writer.checkpointer.begin()
    first, second = (old.engines[node].shards[0].storage for node in leaders)
    old.run_until(lambda: bool(first.checkpoint and second.checkpoint))
    assert first.checkpoint.index == second.checkpoint.index

    class ChangesLeader(Engines):
        leader = leaders[0]

        def part(self, shard: int, wish: BackupRequest) -> BackupAnswer:
            if shard == 0 and wish.has.chunks == first.checkpoint.chunks - 1:
                self.leader = leaders[1]
            return ShardReader().answer(old.engines[self.leader].shards[shard], wish, 0)

    create_backup(ChangesLeader(old), tmp_path / "shop", lambda text: None)
    assert new_cluster(tmp_path / "shop").leader_replica(0).machine.snapshot().count(b"kept")


def test_backup_in_newer_format_is_rejected(tmp_path: Path) -> None:
    with BackupWriter(tmp_path / "later", BackupHeader(2, "shop", 4, "9.0", 0)) as new:
        new._file.flush()
        with pytest.raises(
            CorruptBackup, match="has format 2, but this version supports only format 1"
        ):
            Backup(new.partial)


def test_failed_backup_leaves_previous_file_intact(tmp_path: Path) -> None:
    old = LockCluster(shards=SHARDS)
    file = tmp_path / "shop"
    take_backup(old, file)
    whole = file.read_bytes()

    def interrupt() -> None:
        assert len([*tmp_path.iterdir()]) == 2
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        take_backup(old, file, interrupt)
    most, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100, hard))  # simulates a full disk
    try:
        with pytest.raises(OSError, match="File too large"):
            take_backup(old, file)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (most, hard))
    assert [*tmp_path.iterdir()] == [file] and file.read_bytes() == whole


@pytest.mark.slow
def test_partial_file_of_killed_backup_is_removed_by_next_backup(tmp_path: Path) -> None:
    path = tmp_path / "shop [1].backup"
    begin = (
        "import os, sys; from pathlib import Path\n"
        "from broker.backup.file_format import BackupHeader, BackupWriter\n"
        "BackupWriter(Path(sys.argv[1]), BackupHeader(1, 'shop', 4, '1.0', 0))\n"
        "os.kill(os.getpid(), 9)"
    )
    environment = python_environment()
    subprocess.run([sys.executable, "-c", begin, path], env=environment, check=False, timeout=60)
    (left,) = tmp_path.iterdir()
    with BackupWriter(path, BackupHeader(1, "shop", 4, "1.0", 0)) as new:
        assert not left.exists()
        subprocess.run(
            [sys.executable, "-c", begin, path], env=environment, check=False, timeout=60
        )
        assert new.partial.exists(), "it is still being written"


def test_backup_does_not_overwrite_unrelated_file(tmp_path: Path) -> None:
    file = tmp_path / "orders.csv"
    file.write_text("7,tea")
    with pytest.raises(ConfigError, match="is not a backup"):
        take_backup(LockCluster(shards=SHARDS), file)
    assert file.read_text() == "7,tea"
