"""Tests that current nodes recover the data of an old three-node cluster that was killed."""

import json
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from broker.cli import cli
from broker.client import Client
from broker.errors import ConfigError, NotFound, ResourceLocked
from tests.support.cluster import Cluster, eventually
from tests.upgrade import leftovers
from tests.upgrade.leftovers import MOVED, SETTLED, TASK, YEAR_2100_MS

DIRECTORIES = Path(__file__).with_name("cluster-70b00d3.tar.xz")
SESSION_ENDS_S = 60
"""Timeout for the dead client's session to expire: a 5 s grace period plus a wide margin."""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("cluster")
    with tarfile.open(DIRECTORIES) as directories:
        directories.extractall(folder / "left")
    return folder


@pytest.fixture(scope="module")
def confirmed(folder: Path) -> dict[str, int]:
    """Return what had been confirmed to the client when the nodes were killed."""
    found: dict[str, int] = json.loads((folder / "left" / "confirmed").read_text())
    return found


@pytest.fixture(scope="module")
def client(folder: Path) -> Iterator[Client]:
    """Yield a client of three current nodes that run on the old data directories."""
    cluster = Cluster(folder)
    for node in cluster.nodes:
        node.directory.mkdir()
        (folder / "left" / node.id).rename(node.data_dir)
    with cluster:
        cluster.wait_ready()
        with Client(cluster.url, timeout=30.0) as client:
            yield client


def test_backup_can_be_recovered_from_one_disk(tmp_path: Path) -> None:
    with tarfile.open(DIRECTORIES) as directories:
        directories.extractall(tmp_path)
    words = ["--data-dir", str(tmp_path / "n1"), "--accept-loss", "test"]
    other = tmp_path / "orders.csv"
    other.write_text("7,tea")
    refused = CliRunner().invoke(cli, ["node", "recover", str(other), *words])
    assert isinstance(refused.exception, ConfigError) and other.read_text() == "7,tea"

    file = tmp_path / "left.backup"
    done = CliRunner().invoke(cli, ["node", "recover", str(file), *words])
    assert done.exit_code == 0, done.output
    assert "125 messages and values" in done.output


def drained(client: Client, queue: str) -> list[bytes]:
    """Consume and return all ready messages in a queue."""
    channel = client.channel()
    found = []
    while (delivery := channel.get(queue)) is not None:
        found.append(delivery.payload)
        delivery.ack()
    return found


def numbers(count: int) -> list[bytes]:
    return [b"%d" % number for number in range(count)]


def test_queue_keeps_unsettled_messages_in_order(client: Client, confirmed: dict[str, int]) -> None:
    """Settled messages are gone, and undelivered messages are all present."""
    assert SETTLED <= confirmed["settled"] <= confirmed["taken"] < confirmed["published"]
    eventually(lambda: not client.browse("traffic", "checked_out").messages, SESSION_ENDS_S, "all")
    found = [int(body) for body in drained(client, "traffic")]
    assert found == sorted(set(found))
    assert found[0] >= confirmed["settled"]
    assert found[-1] - confirmed["published"] in (-1, 0), "at most one was not confirmed yet"
    assert set(range(confirmed["taken"], confirmed["published"])) <= set(found)


def test_messages_in_transit_between_shards_arrive_once(client: Client) -> None:
    queues = ("source", "target")

    def have_arrived() -> bool:
        return not any(client.browse(queue, "departing").messages for queue in queues)

    eventually(have_arrived, 20, "their arrival")
    found = [body for queue in queues for body in drained(client, queue)]
    assert sorted(found) == sorted(numbers(MOVED))


def test_in_flight_messages_of_dead_client_are_redelivered(client: Client) -> None:
    eventually(lambda: len(client.browse("held").messages) == 3, SESSION_ENDS_S, "its messages")
    assert [message.deliveries for message in client.browse("held").messages] == [1, 1, 0]
    assert drained(client, "held") == numbers(3)


def test_poison_message_is_still_parked(client: Client) -> None:
    (message,) = client.browse("parked", "parked").messages
    assert message.body == "poison"
    assert client.wake_messages("parked", [message.id]) == 1
    assert drained(client, "parked") == [b"poison"]


def test_scheduled_task_is_still_scheduled_and_can_be_found(client: Client) -> None:
    ((place,),) = client.find_tasks([TASK]).values()
    assert (place.queue, place.state) == ("later", "scheduled")
    (message,) = client.browse("later", "scheduled", task="app.later").messages
    assert message.due_ms == YEAR_2100_MS
    assert client.revoke_tasks([TASK]).removed == 1


def test_bindings_priorities_policies_and_deduplication_still_apply(client: Client) -> None:
    client.publish(b"3", "events", "order.paid", mandatory=True)
    assert drained(client, "plain") == numbers(4)
    assert drained(client, "urgent") == numbers(3)[::-1]
    client.publish(b"3", "", "limited")
    assert drained(client, "limited") == [b"2", b"3"]
    client.publish(b"second", "", "unique", options=leftovers.UNIQUE)
    assert drained(client, "unique") == [b"first"]


def test_exclusive_queue_of_dead_client_is_deleted(client: Client) -> None:
    def is_gone() -> bool:
        try:
            client.declare_queue("exclusive", passive=True)
        except ResourceLocked:
            return False
        except NotFound:
            return True
        return False

    eventually(is_gone, SESSION_ENDS_S, "the end of its session")


def test_results_counters_and_chords_are_preserved(
    client: Client, confirmed: dict[str, int]
) -> None:
    assert client.results.get_many(["result", "final"]) == [b"value", b"success"]
    client.results.put("final", b"failure", unless_final=True)
    assert client.results.get("final") == b"success"
    assert client.results.increment("counter", 0) - confirmed["counted"] in (0, 1)
    assert client.results.chord_part("chord", "second", b"2").claimed
    assert client.results.chord_values("chord") == [b"1", b"2"]


def test_locks_expire_and_fencing_tokens_keep_increasing(
    client: Client, confirmed: dict[str, int]
) -> None:
    for name, token in (("lock", confirmed["held"]), ("free", confirmed["released"])):
        lock = client.lock(name)
        assert lock.acquire(wait=SESSION_ENDS_S) > token
        lock.release()


def test_cache_values_and_versions_are_preserved(client: Client, confirmed: dict[str, int]) -> None:
    cache = client.cache("cache")
    assert cache.get_many(["key", "changed", "deleted"]) == {"key": {"a": 1}, "changed": "after"}
    assert cache.look("key") == ({"a": 1}, confirmed["version"])
    assert cache.compare_and_set("key", {"a": 2}, confirmed["version"])
