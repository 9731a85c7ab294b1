"""Tests that a checkpoint of format 2 opens, and that its history and results can be erased.

To create the archive, run `python -m tests.upgrade.test_checkpoint_format_2` in a clone that has
the full Git history.
"""

import json
import tarfile
import tempfile
from pathlib import Path

import pytest

from broker.client import Client, TaskFilter, erase_runs
from broker.core.shard.machine import format_of
from broker.wire.task_ends import RESULT_KEY, EndState, TaskEnd
from tests.end_to_end.storage.disks import erase, open_store, places_of
from tests.support.cluster import Cluster, eventually
from tests.upgrade.earlier import MixedVersionCluster, check_out

pytestmark = pytest.mark.slow

COMMIT = "5848b448"
ARCHIVE = Path(__file__).with_name("checkpoint-format-2.tar.xz")
RUNS, ERASED = 120, "user7@example.com"


def result(number: int) -> bytes:
    return json.dumps({"task_id": f"t{number}", "result": f"user{number}@example.com"}).encode()


def test_format_2_opens_whole_and_can_be_erased(tmp_path):
    cluster = Cluster(tmp_path, nodes=1, shards=2)
    (node,) = cluster.nodes
    with tarfile.open(ARCHIVE) as directory:
        directory.extractall(node.data_dir)
    with open_store(node.data_dir) as store:
        assert format_of(store.group(1).chunk(0)) == 2
    keys = [f"{RESULT_KEY}t{number}" for number in range(RUNS)]
    with cluster:
        cluster.wait_ready()
        with Client(cluster.url) as client:
            assert client.results.get_many(keys) == [result(n) for n in range(RUNS)]
            assert len(list(client.tasks.runs())) == RUNS
            erased = erase_runs(client, TaskFilter(text=ERASED))
            assert (erased.runs, erased.results) == (1, 1)
        cluster.terminate(node)
        erase(node.data_dir)
        assert not places_of(ERASED.encode(), node.data_dir)
        cluster.restart(node)
        cluster.wait_ready()
        with Client(cluster.url) as client:
            assert client.results.get_many(keys) == [
                (n != 7 and result(n)) or None for n in range(RUNS)
            ]
            assert len(list(client.tasks.runs())) == RUNS - 1


def create_archive() -> None:
    settings = {"RAFTMQ_RECENT_RESULTS": "8", "RAFTMQ_REPLAY_COMMANDS_MAX": "20"}
    with tempfile.TemporaryDirectory() as name:
        code = check_out(Path(name, "code"), COMMIT)
        with MixedVersionCluster(Path(name, "nodes"), code, nodes=1, shards=2, **settings) as old:
            old.wait_ready()
            (node,) = old.nodes
            with Client(old.url) as client:
                client.tasks.keep(keep_ms=3660 * 86_400_000)
                for n in range(RUNS):
                    client.results.put(f"{RESULT_KEY}t{n}", result(n), final=True)
                    arguments = f"user{n}@example.com".ljust(1000)
                    client.tasks.record(
                        "q", TaskEnd("t", f"t{n}", EndState.SUCCESS, arguments=arguments)
                    )
                eventually(lambda: old.status(node).shards[1].results_archived, 10, "an archive")
                for _ in range(3000):  # enough commands for another checkpoint
                    client.results.increment("counter")
            old.terminate(node)
        with tarfile.open(ARCHIVE, "w:xz", preset=9) as archive:
            for part in ("data.mdb", "journal"):
                archive.add(node.data_dir / part, part)


if __name__ == "__main__":
    create_archive()
