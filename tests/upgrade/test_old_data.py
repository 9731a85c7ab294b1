"""Tests that the current version loads data directories and backups of earlier releases."""

import lzma
import tarfile
from collections.abc import Iterator
from datetime import UTC
from itertools import count
from pathlib import Path

import pytest
from celery import Celery

from broker.backup.file_format import Backup
from broker.backup.restored_state import rebuild_cluster, replay_shard
from broker.client import Client, TaskFilter
from broker.config import Config
from broker.core.cluster.backup import BodiesPart, CheckpointPart, EntriesPart
from broker.core.metadata.machine import MetadataMachine
from broker.core.shard.machine import format_of
from broker.core.shard.opening import new_machine
from broker.core.shard.shard import has_commands
from broker.server.services import MACHINES
from broker.services.queues.machine import QueueMachine
from broker.wire.base import TimeElapsed, UpgradeFinalize
from broker.wire.commands import Batch
from broker.wire.features import OLDEST_PEER
from kombu_transport import schedules
from tests.end_to_end.storage.disks import open_store, resume
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq
from tests.upgrade.earlier import RELEASES, SECOND, V0_2, V0_3, V0_4, V0_5
from tests.upgrade.fill import LARGE, YEAR_2100_MS
from tests.upgrade.rolling import oldest_and_latest

HERE = Path(__file__).parent
SINCE_0_4 = RELEASES[RELEASES.index(V0_4) :]
FORMAT_5 = "directory-89b8932e.tar.xz"
DIRECTORIES = (
    "data-directory.tar.xz",
    *(f"directory-{each}.tar.xz" for each in RELEASES[1 : RELEASES.index(V0_4)]),
    FORMAT_5,
    *(f"directory-{each}.tar.xz" for each in SINCE_0_4),
)
BACKUPS = tuple(f"backup-{each}.xz" for each in (SECOND, *RELEASES[3:]))
WITH_TASK_FEATURES = (*DIRECTORIES[4:], *BACKUPS[2:])
CHECKPOINT_FORMATS = {V0_2: 3, V0_3: 4, FORMAT_5: 5, V0_4: 6, V0_5: 7}

pytestmark = pytest.mark.slow


def unpacked(name: str, folder: Path) -> Path:
    """Decompress an archived backup into `folder` and return its path."""
    file = folder / "shop.backup"
    file.write_bytes(lzma.decompress((HERE / name).read_bytes()))
    return file


def cluster_from(name: str, folder: Path) -> Cluster:
    """Return a current node that has the data of an archive, not yet started."""
    cluster = Cluster(folder, nodes=1, shards=3)
    node = cluster.nodes[0]
    if name in DIRECTORIES:
        with tarfile.open(HERE / name) as directory:
            directory.extractall(node.data_dir)
    else:
        cluster.settings["RAFTMQ_HOLD_UPGRADES"] = "true"  # it must not block an older backup
        words = cluster.arguments(node)
        options = words[words.index("node") + 1 :]
        done = raftmq("restore", unpacked(name, folder), *options, cwd=folder, timeout_s=60.0)
        assert done.returncode == 0, done.stderr
    return cluster


def wait_delivering(cluster: Cluster, name: str) -> None:
    if name in DIRECTORIES:
        cluster.wait_ready()
    else:
        resume(cluster)


@pytest.fixture(
    scope="module", params=[*oldest_and_latest(DIRECTORIES), *oldest_and_latest(BACKUPS)]
)
def client(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Client]:
    """Yield a client of a current node that was started on the old data."""
    with cluster_from(request.param, tmp_path_factory.mktemp("cluster")) as cluster:
        wait_delivering(cluster, request.param)
        with Client(cluster.url) as client:
            yield client


@pytest.mark.parametrize("name", BACKUPS)
def test_archived_backup_contains_every_part_type(name: str, tmp_path: Path) -> None:
    """Otherwise the tests below would not cover restoring each type of part."""
    with Backup(unpacked(name, tmp_path)) as backup:
        shards = range(backup.header.shards)
        assert any(part.bodies for n in shards for part in backup.parts(BodiesPart, n))
        assert any(part.data for n in shards for part in backup.parts(CheckpointPart, n))
        assert any(part.entries for n in shards for part in backup.parts(EntriesPart, n))


def bodies(client: Client, queue: str) -> list[bytes]:
    """Consume and return all ready messages in a queue."""
    channel = client.channel()
    found = []
    while (delivery := channel.get(queue)) is not None:
        found.append(delivery.payload)
        delivery.ack()
    return found


@pytest.mark.parametrize("name", oldest_and_latest(BACKUPS))
def test_archived_backup_is_restored_paused(name: str, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, nodes=1, shards=3)
    words = cluster.arguments(cluster.nodes[0])
    restore = ("restore", unpacked(name, tmp_path), *words[words.index("node") + 1 :])
    done = raftmq(*restore, cwd=tmp_path, RAFTMQ_HOLD_UPGRADES="true")
    assert "plain" in done.stdout
    with cluster:
        cluster.wait_ready()
        with Client(cluster.url) as client:
            assert bodies(client, "urgent") == []
            raftmq("cluster", "resume", "--url", cluster.url, cwd=tmp_path)
            assert eventually(lambda: bodies(client, "urgent"), 20.0, "delivery") == [
                b"2",
                b"1",
                b"0",
            ]


@pytest.mark.parametrize("name", oldest_and_latest(DIRECTORIES[:-1]))
def test_level_rises_before_any_new_command(name, tmp_path):
    """Nothing else keeps a node from using features that the old level lacks."""
    cluster = cluster_from(name, tmp_path)
    (node,) = cluster.nodes
    with open_store(node.data_dir) as store:
        ends = [store.group(number).last_index() for number in store.groups]
    with cluster:
        cluster.wait_ready()
        with Client(cluster.url) as client:
            client.revoke_tasks(["unknown"])  # a write to each shard
        cluster.kill(node)
    with open_store(node.data_dir) as store:
        for number, end in enumerate(ends):
            entries = map(store.group(number).entry, count(end + 1))
            commands = Batch(next(filter(has_commands, entries)).data).commands()
            first = next(each for each in commands if type(each) is not TimeElapsed)
            assert type(first) is UpgradeFinalize and first.features >= OLDEST_PEER


@pytest.mark.smoke
def test_messages_are_preserved_in_order(client: Client) -> None:
    assert bodies(client, "plain") == [b"0", b"1", b"2", LARGE]
    assert bodies(client, "urgent") == [b"2", b"1", b"0"]
    assert bodies(client, "journal") == [b"last"]


def test_in_flight_message_of_dead_client_is_redelivered(client: Client) -> None:
    channel = client.channel()
    delivery = eventually(lambda: channel.get("returned"), 20, "the message to come again")
    assert delivery.payload == b"again" and delivery.redelivered


def test_scheduled_message_keeps_its_due_time(client: Client) -> None:
    assert client.channel().get("later") is None
    (message,) = client.browse("later", "scheduled").messages
    assert message.due_ms == YEAR_2100_MS and message.body == "in 2100"


def test_bindings_and_policies_still_apply(client: Client) -> None:
    client.publish(b"routed", "events", "order.paid", mandatory=True)
    assert bodies(client, "plain")[-1] == b"routed"
    client.publish(b"3", "", "limited")
    assert bodies(client, "limited") == [b"2", b"3"]


def test_results_chords_and_caches_are_preserved(client: Client) -> None:
    assert client.results.get("result") == b"value"
    assert client.results.increment("counter") == 8
    assert client.results.chord_part("chord", "second", b"2").claimed
    assert client.results.chord_values("chord") == [b"1", b"2"]
    assert client.cache("cache").get("key") == {"a": 1}


def test_fencing_tokens_keep_increasing(client: Client) -> None:
    before = client.results.get("lock-token")
    assert before is not None
    lock = client.lock("lock")
    assert lock.acquire() > int(before)
    lock.release()


@pytest.mark.parametrize("name", WITH_TASK_FEATURES)
def test_archive_contains_newest_checkpoint_format_of_its_release(name, tmp_path):
    (newest,) = (number for commit, number in CHECKPOINT_FORMATS.items() if commit in name)
    if name in BACKUPS:  # a restore raises the feature level, and with it the format
        with Backup(unpacked(name, tmp_path)) as backup:
            replays = [replay_shard(backup, backup.end, end, "") for end in backup.end.shards]
        assert newest in {format_of(each.machine.snapshot()) for each in replays}
        return
    with open_store(cluster_from(name, tmp_path).nodes[0].data_dir) as store:
        groups = [store.group(shard) for shard in (1, 2)]
        assert newest in {
            format_of(each.chunk(0)) for each in groups if each.state.checkpoint_index
        }


@pytest.mark.parametrize(
    "name", [*oldest_and_latest(DIRECTORIES[4:]), *oldest_and_latest(BACKUPS[2:])]
)
def test_history_pauses_schedules_keys_and_unique_tasks_are_preserved(name, tmp_path):
    with cluster_from(name, tmp_path) as cluster:
        wait_delivering(cluster, name)
        with Client(cluster.url) as client, Celery(broker=cluster.url, set_as_current=False) as app:
            assert [
                (run.task_id, run.state) for run in client.tasks.runs(TaskFilter(task="charge"))
            ] == [("kept", "failure")]
            assert [pause.name for pause in client.paused_tasks()] == ["export"]
            assert schedules(app).get("remind").next_run.astimezone(UTC).hour == 22
            app.send_task("render", (3,), queue="unique", headers={"x-unique-task": "page"})
            with app.connection() as connection:

                def arguments(queue):
                    messages = iter(lambda: connection.default_channel.basic_get(queue), None)
                    return [message.decode()[0] for message in messages]

                assert arguments("tenants") == [["a"], ["b"]]  # "a" has a concurrency limit of 1
                assert arguments("unique") == [[3]]


def test_step_ids_are_preserved(tmp_path):
    """They are read from the restored state, because a running node would expire them."""
    with Backup(unpacked(f"backup-{V0_5}.xz", tmp_path)) as backup:
        shards = rebuild_cluster(backup).shards
    steps = 0
    for number in (1, 2):
        machine = new_machine(Config(shards=3), MACHINES, number)
        machine.restore(shards[number].state)
        steps += len(machine[QueueMachine]._state.steps)
    assert steps == 2


@pytest.mark.parametrize("name", [DIRECTORIES[-1], BACKUPS[-1]])
def test_thin_history_backup_record_narrow_mute_and_rate_time_are_preserved(name, tmp_path):
    with cluster_from(name, tmp_path) as cluster:
        cluster.wait_ready()
        with Client(cluster.url) as client:
            size = client.tasks.size()
            (failure,) = client.tasks.rows(TaskFilter(task="charge"))
            assert size.failures_since_ms == 0 < failure.ended_ms < size.runs_since_ms
        record = cluster.status("n1").backup
        assert record.last_ms
        assert [job.name for job in record.jobs] == ["nightly"] * (name in DIRECTORIES)
        done = raftmq("backup", "new.backup", "--url", cluster.url, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
    # No request returns the rate time, or a mute that has expired since it was archived.
    machine = new_machine(Config(shards=3), MACHINES, 0)
    with Backup(tmp_path / "new.backup") as backup:
        machine.restore(rebuild_cluster(backup).shards[0].state)
    assert [mute.key for mute in machine[MetadataMachine].mutes.records] == [
        ("RaftMQTasksFail", "/", "charge"),
        ("RaftMQDiskSlow", "*", "n1"),
    ]
    assert machine.rate_ms > machine.now_ms
