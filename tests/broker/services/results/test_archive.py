"""Tests that results archived on disk behave like results in memory."""

import random

import pytest

from broker import protocol as p
from broker.backup.file_format import Backup
from broker.core.cluster.backup import BodiesPart
from broker.core.shard.machine import format_of
from broker.services.results.archive import index, sealing
from broker.services.results.archive.index import KeyIndex
from broker.services.results.archive.pages import BlockReader
from broker.services.results.machine import ResultMachine
from broker.services.results.routes import DEFERRED_VALUE, group_digest, key_digest
from broker.wire.commands import ResultsEvict, decode, index_of, last_id
from broker.wire.results import ResultsSeal
from tests.broker.backup.support import restore_cluster, take_backup
from tests.broker.services.history.task_cluster import HOUR_MS, TaskCluster

RECENT = 8


def key(number):
    return f"celery-task-meta-{number}"


def put(client, number, value=None, ttl_ms=0, final=True, **more):
    value = b"value %d" % number if value is None else value
    return client.call(lambda seq: p.PutResult(seq, key(number), value, ttl_ms, final, **more))


def get(client, *numbers):
    values = client.call(lambda seq: p.GetResults(seq, tuple(map(key, numbers))))
    return [
        get(client, n)[0] if v == DEFERRED_VALUE else v
        for n, v in zip(numbers, values, strict=True)
    ]


def filled(count=100, ttl_ms=0, **settings):
    cluster = TaskCluster(recent_results=RECENT, **settings)
    client = cluster.worker(queues=())
    for number in range(count):
        put(client, number, ttl_ms=ttl_ms)
    cluster.run(5)
    return cluster, client


def results(cluster) -> ResultMachine:
    return cluster.leader_replica(1).machine[ResultMachine]


def assert_replicas_agree(cluster):
    cluster.run(5)
    machines = [engine.shards[1].machine for engine in cluster.engines.values()]
    assert len({machine.state_hash() for machine in machines}) == 1
    machines[0].check()


def test_old_results_are_archived_and_remain_readable():
    cluster, client = filled()
    assert RECENT <= len(results(cluster)) < 2 * RECENT
    assert len(results(cluster)) + results(cluster).blocks.count == 100
    assert get(client, *range(101)) == [*(b"value %d" % n for n in range(100)), None]
    ((*_, value),) = client.call(lambda seq: p.WatchResults(seq, (key(0),)))
    assert value == b"value 0"
    assert_replicas_agree(cluster)


def test_one_query_reads_bounded_number_of_blocks():
    _, client = filled(200)
    values = client.call(lambda seq: p.GetResults(seq, tuple(map(key, range(0, 180, RECENT)))))
    assert (
        values[:8] == [b"value %d" % n for n in range(0, 64, RECENT)]
        and values[8] == DEFERRED_VALUE
    )


def test_put_delete_and_expire_work_on_archived_results():
    cluster, client = filled()
    assert put(client, 0, b"late") is False
    assert put(client, 1, b"forced", unless_final=False) is True
    assert client.call(lambda seq: p.DeleteResult(seq, key(2))) is True
    assert client.call(lambda seq: p.DeleteResult(seq, key(2))) is False
    assert client.call(lambda seq: p.ExpireResult(seq, key(3), 1000)) is True
    for number in range(100, 140):
        put(client, number)
    cluster.advance_clock(2000)
    cluster.run(5)
    assert get(client, 0, 1, 2, 3, 4) == [b"value 0", b"forced", None, None, b"value 4"]
    assert_replicas_agree(cluster)


def test_archived_chord_stays_completed():
    cluster, client = filled(0)
    part = lambda seq: p.AddChordPart(seq, "g", "a", b"1", 0, 1)  # noqa: E731
    client.call(part)
    client.call(lambda seq: p.EndChord(seq, "g"))
    for number in range(100):
        put(client, number, ttl_ms=24 * HOUR_MS)
    cluster.run(5)
    assert results(cluster).progress(group_digest("/", "g")) is None, "it is not in memory"
    ended = [1, 1, False, True]
    assert client.call(lambda seq: p.GetChordValues(seq, "g", progress=True))[2] == ended
    assert client.call(part) == ended


@pytest.mark.slow
def test_expired_blocks_free_disk_space():
    cluster, client = filled(ttl_ms=HOUR_MS, replay_commands_max=10)
    shard, blocks = cluster.leader_replica(1), list(results(cluster).blocks.by_id)
    assert blocks and all(map(shard.read_encoded_command, blocks))
    cluster.advance_clock(2 * HOUR_MS)
    for number in range(100, 106):
        put(client, number)
    cluster.run(80)
    assert get(client, 0, 99) == [None, None]
    assert not set(map(index_of, blocks)) & set(shard.storage.kept_entries(0, 1000))
    assert not set(blocks) & set(shard.storage.body_ids(0, 1000))
    assert shard.storage.first_index() > index_of(blocks[-1])


def test_result_that_never_expires_does_not_keep_expired_results_on_disk():
    cluster, client = filled(0)
    for number in range(100):
        put(client, number, ttl_ms=HOUR_MS if number % 10 else 0)
    cluster.advance_clock(2 * HOUR_MS)
    cluster.run(5)
    assert len(results(cluster)) + results(cluster).blocks.count == 10


def test_eviction_removes_oldest_results_whether_archived_or_in_memory():
    cluster, client = filled(0)
    large = bytes(sealing.LARGE_BYTES + 1)
    put(client, -1, large)
    client.call(lambda seq: p.PutResult(seq, "schedule", b"kept"))
    for number in range(100):
        put(client, number)
    cluster.run(5)
    assert get(client, -1) == [large] and len(results(cluster)) < 2 * RECENT + 2
    cluster.leader_replica(1).submit(ResultsEvict(10))
    cluster.run(2)
    kept = [value is not None for value in get(client, *range(-1, 100))]
    assert kept == sorted(kept) and 10 <= kept.count(False) < 20  # whole blocks are evicted
    assert client.call(lambda seq: p.GetResults(seq, ("schedule",))) == [b"kept"]
    assert_replicas_agree(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("replay_commands_max", [10, 200_000])
def test_restarted_node_responds_only_once_index_is_complete(replay_commands_max):
    cluster, _ = filled(600, replay_commands_max=replay_commands_max, nodes=("n1",))
    cluster.start("n1")
    cluster.run_until(lambda: cluster.engines["n1"].shards[1].in_service)
    client = cluster.worker(queues=())
    assert put(client, 500, b"late") is False
    assert get(client, 0, 550) == [b"value 0", b"value 550"]


@pytest.mark.slow
def test_node_restored_from_snapshot_serves_archived_results():
    cluster, _ = filled(0, replay_commands_max=10)
    late, other = cluster.followers()
    del cluster.engines[late]
    client = cluster.worker(other, queues=())
    for number in range(100):
        put(client, number, b"%20000d" % number)
    cluster.run_until(lambda: cluster.leader_replica(1).storage.first_index() > 50)
    cluster.start(late)
    cluster.run(100)
    assert any(f"node {late} restored shard 1 from a snapshot" in line for line in cluster.logs)
    cluster.transfer(late)
    assert get(client, 0, 50) == [b"%20000d" % 0, b"%20000d" % 50]


@pytest.mark.parametrize("settings", [{}, {"replay_commands_max": 10}], ids=["log", "checkpoint"])
def test_backup_includes_archived_results_but_not_deleted_ones(tmp_path, settings):
    cluster, client = filled(**settings)
    client.call(lambda seq: p.DeleteResult(seq, key(1)))
    take_backup(cluster, tmp_path / "backup")
    with Backup(tmp_path / "backup") as backup:
        bodies = [(id, decode(b)) for part in backup.parts(BodiesPart, 1) for id, b in part.bodies]
    blocks = [BlockReader(id, each) for id, each in bodies if isinstance(each, ResultsSeal)]
    assert {b"value 0", b""} == {blocks[0].value(slot) for slot in (0, 1)}
    assert get(restore_cluster(tmp_path / "backup").worker(queues=()), 0, 1) == [b"value 0", None]


def test_only_checkpoints_with_blocks_use_new_format():
    for count, format in ((RECENT, 1), (100, 2)):
        machine = filled(count)[0].leader_replica(1).machine
        assert format_of(machine.snapshot()) == 8
        machine.features = 31  # that of 0.2.0
        assert format_of(machine.snapshot()) == format


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_pipelined_commands_stay_consistent_during_sealing(seed):
    """Small entries leave commands in the inbox while blocks are proposed."""
    chance, model, expected = random.Random(seed), {}, {}
    cluster = TaskCluster(recent_results=2, entry_commands_max=2, proposed_bytes_max=300)
    client = cluster.worker(cluster.leader_of(1), queues=())
    for _ in range(60):
        operations = []
        for _ in range(chance.randrange(1, 30)):
            name, seq = key(chance.randrange(25)), client.next()
            if chance.random() < 0.25:
                operations.append(p.DeleteResult(seq, name))
                expected[seq] = model.pop(name, None) is not None
            else:
                final = chance.random() < 0.5
                operations.append(p.PutResult(seq, name, b"%d" % seq, 0, final))
                expected[seq] = not model.get(name, (b"", False))[1]
                if expected[seq]:
                    model[name] = b"%d" % seq, final
        client.send(*operations)
        cluster.run(1)
    cluster.run(20)
    assert {seq: client.answers[seq].value for seq in expected} == expected
    assert get(client, *range(25)) == [model.get(key(n), (None,))[0] for n in range(25)]
    shard = cluster.leader_replica(1)
    assert len(results(cluster)) + results(cluster).blocks.count == len(model)
    assert results(cluster).blocks.ids.count_between(0, last_id(shard.applied))


def test_results_with_same_index_cell_go_into_different_blocks():
    numbers = [n for n in range(60_000) if index.cell_of(key_digest("/", key(n))) == 7][:20]
    cluster, client = filled(0)
    for number in numbers:
        put(client, number)
    cluster.run(20)
    assert len(results(cluster).blocks) == results(cluster).blocks.count == 5
    assert get(client, *numbers) == [b"value %d" % n for n in numbers]


def test_index_finds_keys_and_reuses_memory_of_removed_blocks():
    chance, found, blocks = random.Random(1), KeyIndex(), {}

    def add(ids):
        for id in ids:
            keys = [chance.randbytes(15) for _ in range(20)]
            blocks[id] = list({index.cell_of(each): each for each in keys}.values())
            found.add(id, index.table_of(blocks[id]))

    add(range(1, 301))
    for id in (*range(1, 129), *range(140, 200)):
        found.remove(id)
    assert len(found._matrices) == 2
    add(range(301, 440))
    assert len(found._matrices) == 2
    for id, keys in blocks.items():
        expected = [id] if id in found.blocks() else []
        assert all(found.candidates(each) == expected for each in keys)
    assert not found.candidates(bytes(15))


def test_index_compares_every_fingerprint_byte_in_matrices_of_all_widths():
    found, keys = KeyIndex(), {}
    for id in range(1, 1400):  # all in one cell, and some with zero bytes
        keys[id] = bytes((7, 0, id % 11 * 2, id // 11 % 12, id // 132)) + bytes(10)
        found.add(id, index.table_of([keys[id]]))
    assert {matrix.columns for matrix in found._matrices} == {128, 256}
    assert all(found.candidates(key) == [id] for id, key in keys.items())
