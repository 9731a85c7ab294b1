"""Tests for inspecting, breaking and monitoring locks by CLI, HTTP and metrics."""

import os
import socket
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import quote

import pytest

from broker.client import Client
from broker.client.session.calls import Call
from broker.config import Config
from broker.errors import Deadlock, LockLost, RaftMQError
from broker.protocol import AcquireLock, AnyOperation, OpenLease
from broker.services.locks.routes import lock_shard
from tests.end_to_end.queries import LIMIT_S, http, raftmq, read, total
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

LEASE_MS = 600_000


@pytest.fixture
def clients(calm_cluster: Cluster) -> Iterator[list[Client]]:
    """Three connected clients, oldest first."""
    clients = [Client(calm_cluster.url).open() for _ in range(3)]
    yield clients
    for client in clients:
        client.close()


@pytest.fixture
def name() -> str:
    """A unique lock name with characters that need escaping."""
    return f'stock/{uuid.uuid4().hex[:8]} "\\N%2F'


def path_of(name: str, **query: str) -> str:
    words = "&".join(f"{field}={quote(value, safe='')}" for field, value in query.items())
    return f"/locks/%2F/{quote(name, safe='')}" + (f"?{words}" if words else "")


class Waiter(threading.Thread):
    """A thread that acquires a lock and stores the token or the error."""

    def __init__(self, client: Client, name: str, domain: str = "", wait: float = LIMIT_S) -> None:
        super().__init__(daemon=True)
        self.lock = client.lock(name, domain=domain, owner=1, wait=wait)
        self.token = 0
        self.error: RaftMQError | None = None
        self.start()

    def run(self) -> None:
        try:
            self.token = self.lock.acquire()
        except RaftMQError as error:
            self.error = error

    def done(self) -> bool:
        return bool(self.token or self.error)


def waiting(client: Client, name: str, count: int, domain: str = "") -> None:
    """Block until the lock has exactly `count` waiters."""

    def enough() -> bool:
        seen = client.locks.show(name, domain)
        return seen is not None and seen.waiting == count

    eventually(enough, LIMIT_S, f"{count} to wait for {name}")


def pipelined(client: Client, builds: list[Callable[[int], AnyOperation]]) -> list[Any]:
    """Submit all operations without waiting in between, and return their responses."""
    engine, calls = client.io_thread(), []
    for build in builds:
        call = Call()
        engine.submit(engine.core.request, call, build)
        calls.append(call)
    return [engine.wait(call, LIMIT_S) for call in calls]


# --- inspection ---------------------------------------------------------------------------


def test_lock_show_and_list_report_holders_and_waiters_in_order(
    calm_cluster: Cluster, clients: list[Client], name: str
) -> None:
    holder, *others = clients
    lock = holder.lock(name, note="for a test", owner=1)
    token = lock.acquire()
    waiters = []
    for place, client in enumerate(others, start=1):
        waiters.append(Waiter(client, name))
        waiting(holder, name, place)
    seen = raftmq(calm_cluster, "lock", "show", name)
    assert (seen["vhost"], seen["domain"], seen["name"]) == ("/", "", name)
    assert (seen["mode"], seen["held"], seen["waiting"]) == ("exclusive", 1, 2)
    (held,) = seen["holders"]
    assert (held["token"], held["count"], held["note"]) == (token, 1, "for a test")
    by = held["by"]
    assert (by["session"], by["agent"], by["node"]) == (holder.session, 1, holder.node)
    assert (by["pid"], by["host"]) == (str(os.getpid()), socket.gethostname())
    assert abs(held["since_ms"] - time.time() * 1000) < LIMIT_S * 1000
    assert 0 <= held["held_ms"] < LIMIT_S * 1000
    assert [each["by"]["session"] for each in seen["waiters"]] == [c.session for c in others]
    for each in seen["waiters"]:
        assert (each["mode"], each["upgrades"]) == ("exclusive", False)
        assert 0 <= each["waited_ms"] <= held["held_ms"]
        # The client times out the wait. If the client dies, the shard does so shortly after.
        assert -1000 < each["deadline_ms"] - each["since_ms"] - LIMIT_S * 1000 < 5000
    text = raftmq(calm_cluster, "lock", "show", name, text=True)
    for word in (str(token), f"session {holder.session}, agent 1", str(os.getpid()), "for a test"):
        assert word in text
    places = [text.index(f"session {client.session}, agent 1") for client in clients]
    assert places == sorted(places)
    (listed,) = raftmq(calm_cluster, "lock", "list", "--prefix", name)
    assert listed["holders"] == [{**held, "held_ms": listed["holders"][0]["held_ms"]}]
    assert (listed["waiting"], len(listed["waiters"])) == (2, 2)
    assert name in raftmq(calm_cluster, "lock", "list", text=True)
    # The lock does not exist in another virtual host.
    assert raftmq(calm_cluster, "lock", "list", vhost="other") == []
    lock.release()
    for waiter in waiters:
        waiter.join(LIMIT_S)
        assert waiter.token > token
        token = waiter.token
        waiter.lock.release()
    eventually(lambda: holder.locks.show(name) is None, LIMIT_S, "the last release")
    assert raftmq(calm_cluster, "lock", "show", name, code=1) is None
    missing = raftmq(calm_cluster, "lock", "show", name, code=1, text=True)
    assert "raftmq lock list" in missing


def test_lock_view_distinguishes_readers_upgrades_and_permits(
    clients: list[Client], name: str
) -> None:
    looker, *readers = clients
    # Without `confirm`, the request for the permit could overtake the last release.
    shared = [client.lock(name, "shared", owner=1, confirm=True) for client in readers]
    for lock in shared:
        lock.acquire()
    upgrade = threading.Thread(target=lambda: shared[0].upgrade(wait=LIMIT_S), daemon=True)
    upgrade.start()
    waiting(looker, name, 1)
    seen = looker.locks.show(name)
    assert seen is not None
    assert (seen.mode, seen.held, seen.waiters[0].upgrades) == ("shared", 2, True)
    shared[1].release()
    upgrade.join(LIMIT_S)
    seen = looker.locks.show(name)
    assert seen is not None
    assert (seen.mode, seen.held, seen.waiting) == ("exclusive", 1, 0)
    shared[0].release()
    permit = looker.semaphore(name, 3, owner=1)
    permit.acquire()
    seen = looker.locks.show(name)
    assert seen is not None
    assert (seen.mode, seen.limit, seen.held) == ("permit", 3, 1)
    permit.release()


def test_lock_list_pages_through_all_locks(calm_cluster: Cluster, clients: list[Client]) -> None:
    mark = uuid.uuid4().hex[:8]
    keys = [(f"d{number % 5}-{mark}", f"{mark}-{number:04}") for number in range(1500)]
    keys += [("", f"{mark}-{number:04}") for number in range(1300)]

    def opened(domain: str) -> Callable[[int], AnyOperation]:
        return lambda seq: OpenLease(seq, domain, 1 << 40, LEASE_MS)

    pipelined(clients[0], [opened(domain) for domain in dict.fromkeys(key[0] for key in keys)])

    def acquire(domain: str, name: str, agent: int) -> Callable[[int], AnyOperation]:
        return lambda seq: AcquireLock(seq, domain, 1 << 40, name, 1, 0, agent, -1)

    pipelined(clients[0], [acquire(*key, 1) for key in keys])
    wanted = sorted(keys)[::97]
    pipelined(clients[0], [acquire(*key, 2) for key in wanted])

    def listed(*words: object) -> list[tuple[str, str]]:
        seen = raftmq(calm_cluster, "lock", "list", "--prefix", mark, *words)
        return [(each["domain"], each["name"]) for each in seen]

    assert listed() == sorted(keys)
    assert listed("--waiting") == wanted
    domain = f"d3-{mark}"
    assert listed("--domain", domain) == [key for key in sorted(keys) if key[0] == domain]
    assert listed("--domain", "") == [key for key in sorted(keys) if key[0] == ""]
    text = raftmq(calm_cluster, "lock", "list", "--prefix", mark, text=True)
    assert sum(f" {mark}-" in line for line in text.splitlines()) == len(keys)
    page = clients[1].locks.list(prefix=mark, limit=10)
    assert len(page.locks) <= 10
    assert page.next is not None
    over_http: list[tuple[str, str]] = []
    after = ""
    while True:
        told = read(calm_cluster.nodes[0], f"/locks?limit=1000&prefix={mark}{after}")
        over_http += [(each["domain"], each["name"]) for each in told["locks"]]
        if told["next"] is None:
            break
        after = f"&after_domain={told['next'][0]}&after={told['next'][1]}"
    assert over_http == sorted(keys)


def test_lock_graph_and_deadlocks_report_waiters_and_blockers(
    calm_cluster: Cluster, clients: list[Client], name: str
) -> None:
    old, young, third = clients
    first, second = f"{name} 1", f"{name} 2"
    locks = [old.lock(first, owner=1), young.lock(second, owner=1)]
    tokens = [lock.acquire() for lock in locks]
    waits = Waiter(old, second)
    waiting(third, second, 1)
    other = Waiter(third, second)
    waiting(third, second, 2)
    edges = raftmq(calm_cluster, "lock", "graph", "--domain", "")["edges"]
    mine = [edge for edge in edges if edge["name"] == second]
    assert [
        (edge["waiter"]["session"], edge["blocker"]["session"], edge["token"]) for edge in mine
    ] == [
        (old.session, young.session, tokens[1]),
        (third.session, young.session, tokens[1]),
        (third.session, old.session, 0),
    ]
    text = raftmq(calm_cluster, "lock", "graph", text=True)
    assert f"held by session {young.session}, agent 1" in text
    assert f"behind session {old.session}, agent 1" in text
    dot = raftmq(calm_cluster, "lock", "graph", "--dot", text=True)
    assert dot.startswith("digraph waits {")
    escaped = second.replace("\\", "\\\\").replace('"', '\\"')
    assert f'[label="{escaped}\\nexclusive, ' in dot
    closing = Waiter(young, first)
    closing.join(LIMIT_S)
    assert isinstance(closing.error, Deadlock)
    told = raftmq(calm_cluster, "lock", "deadlocks")
    newest = told["deadlocks"][0]
    assert newest["victim"]["session"] == young.session
    assert newest["victim"]["pid"] == str(os.getpid())
    assert {(step["by"]["session"], step["name"]) for step in newest["cycle"]} == {
        (old.session, second),
        (young.session, first),
    }
    assert {step["token"] for step in newest["cycle"]} == set(tokens)
    text = raftmq(calm_cluster, "lock", "deadlocks", text=True)
    assert f"aborted the request of session {young.session}, agent 1" in text
    over_http = read(calm_cluster.nodes[1], "/locks/deadlocks?domain=")
    assert over_http["deadlocks"][0] == newest
    status, kind, page = http(calm_cluster.nodes[1], "/locks/deadlocks?format=text")
    assert (status, kind) == (200, "text/plain")
    assert page.splitlines()[0] in text
    for at, lock in enumerate(locks):
        lock.release()
        if at:
            waits.join(LIMIT_S)
            waits.lock.release()
            other.join(LIMIT_S)
            other.lock.release()


def test_lock_graph_reports_cycle_across_two_domains(
    calm_cluster: Cluster, clients: list[Client], name: str
) -> None:
    one, two, _ = clients
    # Use different shards, because one shard would detect the deadlock itself.
    config = Config(shards=calm_cluster.shards)
    names = [f"{number} {uuid.uuid4().hex[:6]}" for number in range(30)]
    by_shard = {lock_shard("/", domain, config): domain for domain in names}
    domains = sorted(by_shard.values())[:2]
    locks = [one.lock(name, domain=domains[0], owner=1), two.lock(name, domain=domains[1], owner=1)]
    for lock in locks:
        lock.acquire()
    waits = [Waiter(one, name, domains[1], 60.0), Waiter(two, name, domains[0], 60.0)]
    for domain in domains:
        waiting(one, name, 1, domain)
    text = raftmq(calm_cluster, "lock", "graph", text=True)
    assert f"Deadlock across the domains '{domains[0]}', '{domains[1]}'" in text
    assert raftmq(calm_cluster, "lock", "graph", "--dot", text=True).count("color=red") == 2
    # As the output suggests, breaking one lock lets the other waiter continue.
    raftmq(calm_cluster, "lock", "break", name, "--domain", domains[0], "--yes")
    waits[1].join(LIMIT_S)
    assert waits[1].token
    waits[1].lock.release()
    locks[1].release()
    waits[0].join(LIMIT_S)
    assert waits[0].token
    waits[0].lock.release()


# --- breaking -----------------------------------------------------------------------------


def test_lock_break_passes_lock_to_waiter_only_after_confirmation(
    calm_cluster: Cluster, clients: list[Client], name: str
) -> None:
    holder, waiter, _ = clients
    told = threading.Event()
    lock = holder.lock(name, owner=1, on_lost=lambda lock, reason: told.set())
    token = lock.acquire()
    wait = Waiter(waiter, name)
    waiting(holder, name, 1)
    whom = f"session {holder.session}, agent 1 (process {os.getpid()} on {socket.gethostname()})"
    asked = raftmq(calm_cluster, "lock", "break", name, code=2, text=True)
    assert "--yes" in asked
    assert whom in asked
    dry = raftmq(calm_cluster, "lock", "break", name, "--dry-run", text=True)
    assert whom in dry
    assert "nothing was changed" in dry
    assert lock.check() == token
    other = raftmq(calm_cluster, "lock", "break", name, "--token", 1, "--yes", code=1, text=True)
    assert "with token 1" in other
    assert lock.check() == token
    done = raftmq(calm_cluster, "lock", "break", name, "--yes", text=True)
    assert f"was taken from\n  {whom}, token {token}" in done
    wait.join(LIMIT_S)
    assert wait.token > token
    assert told.wait(LIMIT_S)
    with pytest.raises(LockLost, match="operator"):
        lock.check()
    again = raftmq(calm_cluster, "lock", "break", name, "--yes")
    assert (again["freed"], again["holders"][0]["token"]) == (1, wait.token)
    free = raftmq(calm_cluster, "lock", "break", name, "--yes", text=True)
    assert free.startswith("lock ") and "is not held" in free


def test_breaking_lock_spares_holder_that_acquired_it_after_inspection(
    clients: list[Client], name: str
) -> None:
    before, after, looker = clients
    lock = before.lock(name, owner=1)
    lock.acquire()
    seen = looker.locks.show(name)
    assert seen is not None
    lock.release()
    later = after.lock(name, owner=1)
    later.acquire()
    assert looker.locks.break_seen(seen).freed == 0
    assert later.check()
    later.release()


# --- over HTTP ----------------------------------------------------------------------------


def test_http_api_shows_locks_and_wait_graph_and_can_break_lock(
    calm_cluster: Cluster, clients: list[Client], name: str
) -> None:
    holder, waiter, looker = clients
    domain = f"of {uuid.uuid4().hex[:6]}"
    lock = holder.lock(name, domain=domain, owner=1)
    token = lock.acquire()
    wait = Waiter(waiter, name, domain)
    waiting(looker, name, 1, domain)
    for node in calm_cluster.nodes:
        seen = read(node, path_of(name, domain=domain))
        assert (seen["name"], seen["holders"][0]["token"]) == (name, token)
        (listed,) = read(node, f"/locks?domain={quote(domain)}&waiting=1")["locks"]
        assert listed["name"] == name
    node = calm_cluster.nodes[0]
    assert read(node, f"/locks?domain={quote(domain)}&vhost=other")["locks"] == []
    (edge,) = read(node, f"/locks/waits?domain={quote(domain)}")["edges"]
    assert (edge["waiter"]["session"], edge["token"]) == (waiter.session, token)
    status, kind, text = http(node, f"/locks/waits?domain={quote(domain)}&format=text")
    assert (status, kind) == (200, "text/plain")
    assert f"held by session {holder.session}, agent 1" in text
    status, kind, text = http(node, "/locks/waits?format=dot")
    assert (status, kind) == (200, "text/vnd.graphviz")
    assert text.startswith("digraph waits {")
    for path, code, word in (
        (path_of("nowhere"), 404, "has no holders or waiters"),
        ("/locks?limit=0", 400, "limit"),
        ("/locks?limit=many", 400, "limit"),
        ("/locks?waiting=perhaps", 400, "waiting"),
        ("/locks?nonsense=1", 400, "nonsense"),
        ("/locks?after_domain=a", 400, "after_domain"),
        ("/locks/waits?format=svg", 400, "format"),
        ("/locks/deadlocks?format=dot", 400, "format"),
        (f"/locks?prefix={'x' * 300}", 400, "prefix"),
    ):
        assert word in read(node, path, status=code)["error"], path
    broken = path_of(name, domain=domain, token="1")
    assert "token 1" in read(node, broken, "DELETE", 404)["error"]
    assert "has no holders or waiters" in read(node, path_of(name), "DELETE", 404)["error"]
    assert lock.check() == token
    freed = read(node, path_of(name, domain=domain, token=str(token)), "DELETE")
    assert (freed["freed"], freed["holders"][0]["token"]) == (1, token)
    wait.join(LIMIT_S)
    assert wait.token > token
    freed = read(node, path_of(name, domain=domain), "DELETE")
    assert (freed["freed"], freed["holders"][0]["token"]) == (1, wait.token)


# --- metrics ------------------------------------------------------------------------------


def test_lock_metrics_of_nodes_add_up_to_cluster_totals(cluster: Cluster) -> None:
    with Client(cluster.url) as one, Client(cluster.url) as two:
        # Use enough domains to cover all shards, so that several nodes lead some of them.
        domains = [f"d{number}" for number in range(12)]
        locks = [one.lock("held", domain=domain, owner=1) for domain in domains]
        for lock in locks:
            lock.acquire()
        again = one.lock("held", domain="d0", owner=1)
        again.acquire()
        waits = [Waiter(two, "held", domain, 120.0) for domain in domains[:3]]
        for domain in domains[:3]:
            waiting(one, "held", 1, domain)

        def sums() -> dict[str, float]:
            return {
                name: total(cluster, f"raftmq_{name}")
                for name in (
                    "locks",
                    "lock_waiters",
                    "lock_grants_total",
                    "lock_wait_seconds_count",
                    "lock_broken_total",
                    "lock_deadlocks_total",
                )
            }

        expected = {
            "locks": 12,
            "lock_waiters": 3,
            "lock_grants_total": 12,
            "lock_wait_seconds_count": 0,
            "lock_broken_total": 0,
            "lock_deadlocks_total": 0,
        }
        # A leader updates its counters on the next tick, after it has responded.
        eventually(lambda: sums() == expected, LIMIT_S, f"the sums {expected}")
        assert total(cluster, "raftmq_lock_leases") >= 4
        assert one.locks.break_("held", "d0") == 1
        locks[1].release()
        for wait in waits[:2]:
            wait.join(LIMIT_S)
        with pytest.raises(Deadlock):
            _upgrade_twice(one, two)
        before = {
            "locks": 12,
            "lock_waiters": 1,
            # Two handovers, two shared grants and one upgrade that had to wait.
            "lock_grants_total": 12 + 2 + 3,
            "lock_wait_seconds_count": 2 + 1,
            "lock_broken_total": 1,
            "lock_deadlocks_total": 1,
        }
        eventually(lambda: sums() == before, LIMIT_S, f"the sums {before}")
        buckets = total(cluster, "raftmq_lock_wait_seconds_bucket", le="+Inf")
        assert buckets == before["lock_wait_seconds_count"]
        assert total(cluster, "raftmq_lock_wait_seconds_sum") > 0
        # Followers applied the same entries, but a new leader must not count them again.
        gone = cluster.responsive[0]
        counted = {
            name: gone.metric(f"raftmq_{name}") for name in before if name.endswith("_total")
        }
        cluster.kill(gone)
        eventually(
            lambda: (
                (total(cluster, "raftmq_locks"), total(cluster, "raftmq_lock_waiters"))
                == (before["locks"], before["lock_waiters"])
            ),
            LIMIT_S,
            "the shards to be led by others",
        )
        after = sums()
        for name, count in counted.items():
            assert after[name] == before[name] - count, name
        for wait in waits:
            wait.lock.release() if wait.token else None


def _upgrade_twice(one: Client, two: Client) -> None:
    """Upgrade two shared holders. The first succeeds and the second raises `Deadlock`."""
    locks = [client.lock("both", "shared", domain="d5", owner=1) for client in (one, two)]
    for lock in locks:
        lock.acquire()
    first = threading.Thread(target=lambda: locks[0].upgrade(wait=LIMIT_S), daemon=True)
    first.start()
    waiting(one, "both", 1, "d5")
    try:
        locks[1].upgrade(wait=LIMIT_S)
    finally:
        locks[1].release()
        first.join(LIMIT_S)
        locks[0].release()
