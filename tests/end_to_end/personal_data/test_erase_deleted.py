"""Tests for `raftmq node compact --erase-deleted` on the data directories of real nodes."""

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from broker.cli.node.compact import compact
from broker.client import Client, Delivery
from broker.protocol import Content, encode_content, task_key
from broker.server import erasure
from broker.server.offline_replay import replay_committed
from broker.wire.commands import ResultDelete, Tick, command_id, encode, encode_batch, last_id
from broker.wire.queues import ENDS_REMOVED, ENDS_TASKS
from broker.wire.task_ends import EndState, TaskEnd
from raftlog.membership import Change, MembershipStep, StepKind, encode_change
from raftlog.messages import Entry, EntryKind
from raftlog.store.store import LmdbStore
from raftlog.store_errors import StoreFailed, StoreUnusable
from raftlog.write import GroupWrite
from tests.end_to_end.storage.disks import erase, open_store, places_of, small
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

SECRET, LIVE = b"ada@example.com", b"still-needed"
SHARDS, MESSAGES, RESULTS = 2, 120, 60
SETTINGS = {
    "RAFTMQ_RECENT_RESULTS": "8",
    "RAFTMQ_AUDIT_MS": "300",
    "RAFTMQ_RESULTS_PER_SHARD_MAX": "5000",
}
ERASED = "All deleted data was erased"
KEY = "celery-task-meta-"  # only the results of tasks are archived


def message(number: int) -> bytes:
    """Return a body that leaves the end of an LMDB page unused."""
    return LIVE + b"%06d" % number + bytes(2500)


def result(number: int) -> bytes:
    return b"%b-%d" % (LIVE if number % 3 else SECRET, number) * 20


def store_data(cluster: Cluster) -> None:
    """Store live and secret data in the same log entries and archive blocks."""
    with Client(cluster.url, timeout=30.0) as client:
        client.declare_queue("live")
        client.declare_queue("secret")
        for number in range(MESSAGES):
            client.publish_nowait(SECRET * 250, routing_key="secret")
            client.publish_nowait(message(number), routing_key="live")
            if number % 4 == 0:
                client.flush()
        client.flush()
        for number in range(RESULTS):
            client.results.put(f"{KEY}{number}", result(number), final=True)
        client.tasks.record("live", TaskEnd("shop.pay", "t1", EndState.FAILURE, arguments="(7,)"))
    leader = cluster.leader_of(1)
    eventually(
        lambda: sum(each.results_archived for each in cluster.status(leader).shards) >= 40,
        10,
        "archived results",
    )


def delete_secrets(client: Client) -> None:
    for number in range(0, RESULTS, 6):
        client.results.delete(f"{KEY}{number}")
        client.results.put(f"{KEY}{number + 3}", b"replaced", unless_final=False)
    client.purge_queue("secret")


def assert_live_data(cluster: Cluster) -> None:
    with Client(cluster.url, timeout=30.0) as client:
        expected = [{0: None, 3: b"replaced"}.get(n % 6, result(n)) for n in range(RESULTS)]
        assert client.results.get_many(f"{KEY}{n}" for n in range(RESULTS)) == expected
        assert [run.task_id for run in client.tasks.runs()] == ["t1"]
        client.channel().consume("live")
        for number in range(MESSAGES):
            event = client.next_event(20.0)
            assert isinstance(event, Delivery) and event.payload == message(number)
            event.ack()


def contents(path: Path) -> list[tuple[bytes, list[int]]]:
    """Return each shard's state hash and live IDs, and check that their bodies exist."""
    found = []
    with open_store(path) as store:
        for number in store.groups:
            shard = replay_committed(store, number, SHARDS)
            ids = list(shard.machine.ids_between(0, last_id(shard.applied)))
            assert all(shard.read_encoded_command(id) for id in ids)
            found.append((shard.machine.state_hash(), ids))
    return found


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a single node whose last log entry deleted the secret messages."""
    settings = {**SETTINGS, "RAFTMQ_AUDIT_MS": "0"}
    with Cluster(tmp_path_factory.mktemp("one"), 1, shards=SHARDS, settings=settings) as cluster:
        cluster.wait_settled()
        store_data(cluster)
        with Client(cluster.url) as client:
            delete_secrets(client)
            assert cluster.terminate("n1") == 0
            client.close(timeout=0)
    return cluster.nodes[0].data_dir


@pytest.fixture
def directory(stopped: Path, tmp_path: Path) -> Path:
    return shutil.copytree(stopped, tmp_path / "data", ignore=shutil.ignore_patterns("ballast"))


def test_erase_removes_deleted_data_that_plain_compaction_keeps(directory: Path) -> None:
    before = contents(directory)
    assert CliRunner().invoke(compact, ["--data-dir", str(directory)]).exit_code == 0
    assert places_of(SECRET, directory) == {"plain", "compressed"}
    assert ERASED in erase(directory).output
    assert places_of(SECRET, directory) == set()
    assert places_of(LIVE, directory) == {"plain", "compressed"}
    assert contents(directory) == before


def test_erase_clears_unused_ends_of_pages(directory: Path) -> None:
    with open_store(directory) as store:
        dead = [(id, SECRET * 250) for id in range(1, 50)]
        store.write([GroupWrite(1, bodies=dead)])
        # LMDB reuses the page buffers of the last write for these bodies, which are kept.
        kept = [(command_id(1 << 20, number), message(number)) for number in range(50)]
        store.write([GroupWrite(1, bodies=kept)])
    erase(directory)
    assert places_of(SECRET, directory) == set()


def test_erase_checkpoints_committed_membership_change(directory: Path) -> None:
    with open_store(directory) as store:
        state, index = store.group(1).initial_state()[0], store.group(1).last_index() + 1
        data = encode_change(Change((MembershipStep(StepKind.ADD_LEARNER, 77),)))
        entry = Entry(index=index, term=state.term, kind=EntryKind.CHANGE, data=data)
        store.write([GroupWrite(1, replace(state, commit=index), [entry])])
    erase(directory)
    with open_store(directory) as store:
        mark = store.group(1).checkpoint
    assert mark is not None and (mark.index, mark.membership.learners) == (index, (77,))


def test_replay_uses_limits_from_node_settings(directory: Path) -> None:
    with open_store(directory) as store:
        store.add_group(SHARDS, store.group(0).initial_state()[1])
        limits = replay_committed(store, SHARDS, SHARDS + 1).machine.limits
    assert limits.results_per_shard_max == 5000


def test_erase_interrupted_after_every_write_loses_nothing(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before, write, interruptions = contents(directory), LmdbStore.write, 0

    def write_and_stop(store: LmdbStore, batch: list[GroupWrite]) -> None:
        write(store, batch)
        raise InterruptedError

    monkeypatch.setattr(LmdbStore, "write", write_and_stop)
    for interruptions in range(100):  # noqa: B007 - checked after the loop
        with suppress(InterruptedError):
            erasure.erase_deleted(directory, lambda text: None)
            break
        assert contents(directory) == before
    assert 6 < interruptions < 99
    assert places_of(SECRET, directory) == set()
    assert contents(directory) == before


def test_erase_refuses_while_rebuild_keeps_previous_data(directory: Path) -> None:
    (directory / "replaced").mkdir()
    with pytest.raises(StoreUnusable, match="still has the node's previous data"):
        erasure.erase_deleted(directory, lambda text: None)


def test_erase_keeps_and_reports_uncommitted_entry_and_partial_snapshot(directory: Path) -> None:
    with open_store(directory) as store:
        last = store.group(1).last_index()
        data = encode_batch(
            1, [encode(Tick()), encode(ResultDelete(session=1, seq=1, floor=0, key=b"k"))]
        )
        entry = Entry(
            index=last + 1, term=store.group(1).term(last), kind=EntryKind.NORMAL, data=data
        )
        harmless = replace(entry, index=last + 2, data=encode_batch(1, [encode(Tick())]))
        ahead = command_id(last + 9, 0)
        store.write([GroupWrite(1, entries=[entry, harmless], bodies=[(ahead, b"ahead")])])
    output = erase(directory).output
    assert "not known to be committed were kept (1)" in output
    assert "receiving a snapshot" in output and ERASED not in output
    with open_store(directory) as store:
        group = store.group(1)
        assert (group.first_index(), group.entry(last + 1)) == (last + 1, entry)
        assert group.body(ahead) == b"ahead"


@pytest.mark.parametrize(
    "measure", ["free_bytes", "LmdbStore.free_space_bytes"], ids=["at the start", "midway"]
)
def test_erase_on_full_disk_fails_and_loses_nothing(
    directory: Path, monkeypatch: pytest.MonkeyPatch, measure: str
) -> None:
    before = contents(directory)
    monkeypatch.setattr(f"broker.server.erasure.{measure}", lambda of: (1 << 20) + 100_000)
    with pytest.raises(StoreFailed, match="free some space and run the command again"):
        erasure.erase_deleted(directory, lambda text: None)
    assert contents(directory) == before


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    yield from small(tmp_path / "small", 64 << 20)


def test_erase_on_real_full_disk_loses_nothing_and_succeeds_with_more_space(
    directory: Path, small_disk: Path
) -> None:
    before, path = contents(directory), shutil.copytree(directory, small_disk / "data")
    filler, failures = small_disk / "filler", []
    filler.write_bytes(bytes(shutil.disk_usage(small_disk).free))
    arguments = ["--data-dir", str(path), "--erase-deleted"]
    while (done := CliRunner().invoke(compact, arguments)).exit_code:
        assert isinstance(done.exception, SystemExit) and "space" in done.output, done.output
        failures.append(done.output)
        os.truncate(filler, filler.stat().st_size - (len(failures) << 19))
    filler.unlink()
    assert len(failures) > 1 and ERASED in done.output
    assert places_of(SECRET, path) == set()
    assert contents(path) == before


def test_erase_keeps_and_reports_removed_task_that_is_not_finalized(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, shards=SHARDS) as cluster:
        cluster.wait_ready()
        with Client(cluster.url) as worker:
            worker.declare_queue("q")
            worker.channel().consume("q", arguments={ENDS_TASKS: True, ENDS_REMOVED: True})
        with Client(cluster.url) as client:
            task = Content({}, {"id": "t1", "task": "shop.pay"}, SECRET)
            client.publish(encode_content(task), routing_key="q", options={"key": task_key("t1")})
            client.purge_queue("q")
        assert cluster.terminate("n1") == 0
    path = cluster.nodes[0].data_dir
    output = erase(path).output
    assert "not finalized yet were kept (1)" in output and ERASED not in output
    assert places_of(SECRET, path) == {"plain"}


def test_nodes_erased_in_turn_rejoin_and_agree(tmp_path: Path) -> None:
    with Cluster(tmp_path, shards=SHARDS, settings=SETTINGS) as cluster:
        cluster.wait_ready()
        store_data(cluster)
        cluster.kill("n3")
        with Client(cluster.url, timeout=30.0) as client:
            delete_secrets(client)
        erase(cluster.node("n3").data_dir)  # it lags, and has not received the deletions
        assert places_of(SECRET, cluster.node("n3").data_dir)
        for node in cluster.nodes[:2]:
            cluster.wait_caught_up()
            cluster.terminate(node)
            erase(node.data_dir)
            assert places_of(SECRET, node.data_dir) == set()
            cluster.restart(node)
            cluster.wait_ready(30.0)
        cluster.restart("n3")
        cluster.wait_ready(30.0)
        cluster.wait_caught_up()
        assert "from a snapshot" in cluster.node("n3").log()
        cluster.terminate("n3")
        erase(cluster.node("n3").data_dir)
        assert places_of(SECRET, cluster.node("n3").data_dir) == set()
        cluster.restart("n3")
        cluster.wait_ready(30.0)
        assert_live_data(cluster)
        eventually(
            lambda: all(node.metric("raftmq_audits_equal_total") >= 2 for node in cluster.nodes),
            15,
            "equal audits on all nodes",
        )
        assert all(node.metric("raftmq_audits_different_total") == 0 for node in cluster.nodes)
