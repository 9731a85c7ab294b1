"""Tests for inspecting, flushing and monitoring caches by CLI, HTTP and metrics."""

import os
import socket
import threading
import uuid
from collections.abc import Iterator
from urllib.parse import quote

import pytest

from broker.client import Client
from broker.errors import InvalidArgument
from tests.end_to_end.cluster.members import is_settled
from tests.end_to_end.queries import LIMIT_S, raftmq, read, total
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

LEASE_S = 60.0
"""A lease that outlasts any test, even on a busy machine."""


@pytest.fixture
def clients(calm_cluster: Cluster) -> Iterator[list[Client]]:
    """Two connected clients."""
    eventually(lambda: is_settled(calm_cluster), LIMIT_S, "the leaders to be where they stay")
    clients = [Client(calm_cluster.url).open() for _ in range(2)]
    yield clients
    for client in clients:
        client.close()


@pytest.fixture
def name() -> str:
    """A unique cache name with characters that need escaping."""
    return f'prices/{uuid.uuid4().hex[:8]} "\\N%2F'


def page_of(cache: str, key: str = "", **query: str) -> str:
    path = f"/caches/%2F/{quote(cache, safe='')}"
    if key:
        path += f"/keys/{quote(key, safe='')}"
    words = "&".join(f"{field}={quote(value, safe='')}" for field, value in query.items())
    return f"{path}?{words}" if words else path


def test_cli_and_http_show_key_with_its_cached_copies(
    calm_cluster: Cluster, clients: list[Client], name: str
) -> None:
    writer, reader = clients
    key = "a/b c"
    assert writer.caches.show(key, name) is None
    version = writer.cache(name, lease=LEASE_S).put(key, b"0123456789", ttl=600.0)
    for client in clients:
        assert client.cache(name, lease=LEASE_S).get(key) == b"0123456789"
    seen = raftmq(calm_cluster, "cache", "show", key, "--cache", name)
    assert (seen["key"], seen["cache"], seen["version"]) == (key, name, version)
    assert 10 <= seen["size"] < 20
    assert 500_000 < seen["ttl_ms"] <= 600_000
    assert (seen["state"], seen["owner"], seen["waiting"]) == ("quiet", None, 0)
    assert {each["by"]["session"] for each in seen["sharers"]} == {writer.session, reader.session}
    for each in seen["sharers"]:
        assert (each["by"]["pid"], each["by"]["host"]) == (str(os.getpid()), socket.gethostname())
        assert 0 < each["lives_ms"] <= LEASE_S * 1_010 + 1
    text = raftmq(calm_cluster, "cache", "show", key, "--cache", name, text=True)
    for word in (str(version), f"session {reader.session}", str(os.getpid()), "quiet"):
        assert word in text
    for node in calm_cluster.nodes:
        over_http = read(node, page_of(name, key))
        assert (over_http["version"], over_http["shared"]) == (version, 2)
    missing = raftmq(calm_cluster, "cache", "show", "none", "--cache", name, code=1, text=True)
    assert "raftmq cache stats" in missing
    assert raftmq(calm_cluster, "cache", "show", "none", "--cache", name, code=1) is None
    # The key does not exist in another virtual host.
    args = ("cache", "show", key, "--cache", name)
    assert raftmq(calm_cluster, *args, code=1, vhost="other") is None
    assert "none" in read(calm_cluster.nodes[0], page_of(name, "none"), status=404)["error"]


def test_cache_show_reports_write_waiting_for_unresponsive_reader(
    calm_cluster: Cluster, clients: list[Client], name: str
) -> None:
    """Blocking the reader's I/O thread keeps it from handling the invalidation."""
    writer, reader = clients
    writer.cache(name).put("k", 1)
    copies = reader.cache(name, lease=LEASE_S)
    assert copies.get("k") == 1
    blocked, busy = threading.Event(), threading.Event()

    def block() -> None:
        blocked.set()
        busy.wait(LIMIT_S)

    reader.io_thread().submit(block)
    assert blocked.wait(LIMIT_S)
    change = threading.Thread(target=lambda: writer.cache(name).put("k", 2), daemon=True)
    change.start()
    with Client(calm_cluster.url) as looker:

        def is_waiting() -> bool:
            seen = looker.caches.show("k", name)
            return seen is not None and seen.state == "clearing" and seen.waiting == 1

        eventually(is_waiting, LIMIT_S, "the write to wait")
        text = raftmq(calm_cluster, "cache", "show", "k", "--cache", name, text=True)
        assert f"session {writer.session}" in text
    busy.set()
    change.join(LIMIT_S)
    assert copies.get("k") == 2


def test_cache_delete_removes_one_key_and_invalidates_copies(
    calm_cluster: Cluster, clients: list[Client], name: str
) -> None:
    writer, reader = (client.cache(name, lease=LEASE_S) for client in clients)
    for key in ("tea", "tea/green"):
        writer.put(key, 3)
        assert reader.get(key) == 3
    command = ("cache", "delete", "tea", "--cache", name)
    assert "nothing was changed" in raftmq(calm_cluster, *command, "--dry-run", text=True)
    assert reader.get("tea") == 3
    assert raftmq(calm_cluster, *command, "--yes") == {"done": 1, "dry_run": False}
    assert (reader.get("tea"), reader.get("tea/green")) == (None, 3)
    again = raftmq(calm_cluster, *command, "--yes", code=1, text=True)
    assert "key 'tea'" in again and "has no value" in again


def test_cache_flush_removes_matching_keys_only_after_confirmation(
    calm_cluster: Cluster, clients: list[Client], name: str
) -> None:
    writer, reader = clients
    writer.cache(name).put_many({f"{part}{at}": at for part in "ab" for at in range(20)})
    copies = reader.cache(name)
    assert len(copies.get_many([f"a{at}" for at in range(20)])) == 20
    told = {
        each["cache"]: each["keys"] for each in raftmq(calm_cluster, "cache", "stats")["caches"]
    }
    assert told[name] == 40
    flush = ("cache", "flush", "--cache", name)
    asked = raftmq(calm_cluster, *flush, "--prefix", "a", code=2, text=True)
    assert "20 keys" in asked
    assert "--yes" in asked
    dry = raftmq(calm_cluster, *flush, "--prefix", "a", "--dry-run")
    assert dry == {"matched": 20, "cut": False, "done": 0, "dry_run": True}
    assert copies.get("a7") == 7
    done = raftmq(calm_cluster, *flush, "--prefix", "a", "--yes")
    assert (done["done"], done["dry_run"]) == (20, False)
    assert copies.get("a7") is None
    assert copies.get("b7") == 7
    node = calm_cluster.nodes[1]
    assert read(node, page_of(name, prefix="b1"))["keys"] == 11
    assert read(node, page_of(name, prefix="b1"), "DELETE") == {"done": 11}
    assert read(node, page_of(name), "DELETE") == {"done": 9}
    assert copies.get("b7") is None
    assert name not in [each["cache"] for each in read(node, "/caches")["caches"]]
    assert "nonsense" in read(node, page_of(name, nonsense="1"), "DELETE", 400)["error"]
    assert "nonsense" in read(node, "/caches?nonsense=1", status=400)["error"]
    with pytest.raises(InvalidArgument, match="cache name is empty"):
        writer.caches.flush("")


def test_cache_metrics_of_nodes_add_up_to_cluster_totals(cluster: Cluster) -> None:
    eventually(lambda: is_settled(cluster), LIMIT_S, "the leaders to be where they stay")
    with Client(cluster.url) as one, Client(cluster.url) as two:
        keys = {f"k{at}": at for at in range(30)}
        caches = [client.cache("c", lease=LEASE_S) for client in (one, two)]
        caches[0].put_many(keys)
        for cache in caches:
            assert cache.get_many(keys) == keys
        told = raftmq(cluster, "cache", "stats")["totals"]
        assert (told["nodes"], told["writes"], told["reads"]) == (3, 30, 60)
        assert (told["copies"], told["sessions"], told["invalidations"]) == (60, 2, 0)
        for key in keys:
            caches[0].put(key, 0)
        told = raftmq(cluster, "cache", "stats")["totals"]
        assert (told["writes"], told["invalidations"], told["copies"]) == (60, 30, 30)
        for series, value in (
            ("keys", 30),
            ("copies", 30),
            ("reads_total", 60),
            ("writes_total", 60),
            ("invalidations_total", 30),
            ("heeded_total", 30),
            ("lapses_total", 0),
        ):
            assert total(cluster, f"raftmq_cache_{series}") == value, series
        rounds = total(cluster, "raftmq_cache_round_seconds_count", what="clearing")
        assert rounds == total(
            cluster, "raftmq_cache_turns_total", was="quiet", **{"is": "clearing"}
        )
        assert rounds == 30
        assert (
            total(cluster, "raftmq_cache_round_seconds_bucket", what="clearing", le="100.0") == 30
        )
        text = raftmq(cluster, "cache", "stats", text=True)
        assert "30 cached by 1 session" in text
        for _ in range(7):
            assert caches[0].get("k0") == 0
    # A client reports its remaining local statistics when it closes.
    assert total(cluster, "raftmq_cache_hits_total") >= 7
    assert total(cluster, "raftmq_cache_misses_total") == 60
    assert total(cluster, "raftmq_cache_gone_total", why="invalidate") == 30
    told = raftmq(cluster, "cache", "stats")["totals"]["clients"]
    assert told["misses"] == 60
