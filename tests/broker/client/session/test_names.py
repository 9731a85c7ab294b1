"""Tests for host name resolution: unresponsive DNS servers and names with several addresses."""

import socket
import threading
import time
from collections.abc import Iterator, Sequence

import pytest
import zmq

from broker.client.core import ClientCore
from broker.client.session.io_thread import IoThread
from broker.client.session.link import Link
from broker.client.session.url import parse_url
from broker.client.session.wake_signal import WakeSignal
from broker.errors import ConnectFailed
from broker.system.host_names import Resolver, find_addresses, numeric
from tests.broker.client.loopback import Loopback
from tests.broker.client.session.support import give_up_after
from tests.support.ports import free_port

SECONDS = 5.0


class Servers:
    """A fake resolver that answers `known` names immediately and others after `end`."""

    def __init__(self, **known: Sequence[str]) -> None:
        self.asked: list[str] = []
        self._known, self._ended = known, threading.Event()

    def __call__(self, name: str) -> Sequence[str]:
        self.asked.append(name)
        if name not in self._known:
            self._ended.wait(2 * SECONDS)
        return self._known.get(name, ["127.0.0.1"])

    def end(self) -> None:
        self._ended.set()


@pytest.fixture
def node() -> Iterator[Loopback]:
    with Loopback() as node:
        yield node


def io_thread(hosts: str, names: Resolver) -> IoThread:
    return IoThread(
        ClientCore(token=b"a secret token!!"),
        parse_url(f"raftmq://{hosts}//").nodes,
        connect_ms=int(SECONDS * 1000),
        reconnect_ms=1000,
        names=names,
    )


@pytest.mark.slow
@pytest.mark.timing
def test_pending_dns_lookup_barely_delays_connection_to_next_node(node: Loopback) -> None:
    servers = Servers()
    names = Resolver(servers)
    for _ in range(2):
        began = time.monotonic()
        it = io_thread(f"gone.example:1,127.0.0.1:{node.port}", names)
        it.wait(it.opened, SECONDS)
        assert time.monotonic() - began < 1
        it.close(SECONDS)
    assert servers.asked == ["gone.example"]  # the second client joined the pending lookup
    servers.end()


@pytest.mark.slow
@pytest.mark.timing
def test_link_is_down_immediately_if_lookup_is_overdue() -> None:
    servers = Servers()
    names = Resolver(servers, patience_s=0)
    began = time.monotonic()
    with zmq.Context() as context:
        link = Link(context, "gone.example:1", WakeSignal(), names)
        link.wait(10_000)
        assert link.down and not link.refused and time.monotonic() - began < 5
        link.close()
    servers.end()


@pytest.mark.parametrize("node", ["", "a", "a:", "a:b", "127.0.0.1:99999"])
def test_malformed_node_address_fails_link(node: str) -> None:
    with zmq.Context() as context:
        link = Link(
            context, node, WakeSignal(), Resolver(lambda _: ["127.0.0.1"], patience_s=SECONDS)
        )
        ends = time.monotonic() + SECONDS
        while not link.down:
            assert time.monotonic() < ends
            link.wait(100)
            link.poll_events()
        link.close()


def test_late_dns_answer_is_used(node: Loopback) -> None:
    servers = Servers()
    it = io_thread(f"slow.example:{node.port}", Resolver(servers, patience_s=0.01))
    threading.Timer(0.2, servers.end).start()
    it.wait(it.opened, SECONDS)
    it.close(SECONDS)


def test_dns_timeout_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    give_up_after(monkeypatch, "_drop_link", 200)
    servers = Servers()
    it = io_thread("gone.example:1", Resolver(servers, patience_s=0.01))
    with pytest.raises(
        ConnectFailed, match=r"gone.example:1 is not found: no DNS server has responded"
    ):
        it.wait(it.opened, SECONDS)
    servers.end()


def test_client_finds_working_address_among_several(node: Loopback) -> None:
    names = Resolver(Servers(both=["::1", "127.0.0.2", "127.0.0.1"]))
    it = io_thread(f"both:{node.port}", names)
    it.wait(it.opened, SECONDS)
    assert it.core.in_service
    assert names.addresses("both", node.port)[0] == "127.0.0.1"  # the next client tries it first
    it.close(SECONDS)


@pytest.mark.parametrize("host", ["v6only", "::1", "[::1]"])
def test_ipv6_only_host_connects(host: str) -> None:
    if not socket.has_dualstack_ipv6():
        pytest.skip("this system has no IPv6")
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        router.ipv6 = True
        port = free_port()
        router.bind(f"tcp://[::1]:{port}")
        names = Resolver(Servers(v6only=["::1"]), patience_s=SECONDS)
        link = Link(context, f"{host}:{port}", WakeSignal(), names)
        ends = time.monotonic() + SECONDS
        while not link.up:
            assert not link.down and time.monotonic() < ends
            link.wait(100)
            link.poll_events()
        link.close()


def test_ip_addresses_are_not_resolved() -> None:
    servers = Servers()
    names = Resolver(servers)
    for host, address in (("127.0.0.1", "127.0.0.1"), ("2001:db8::1", "2001:db8::1")):
        assert names.look_up(host, lambda: None).done
        assert names.addresses(host, 1) == [address]
    assert not servers.asked
    assert not numeric("node.example") and "127.0.0.1" in find_addresses("localhost")


def test_failed_lookup_keeps_known_addresses() -> None:
    answers: list[Sequence[str] | OSError] = [["192.0.2.1"], OSError(1, "a fault"), [], ["::1"]]

    def find(_: str) -> Sequence[str]:
        answer = answers.pop(0)
        if isinstance(answer, OSError):
            raise answer
        return answer

    names, seen = Resolver(find, patience_s=SECONDS), []
    while answers:
        ended = threading.Event()
        lookup = names.look_up("node.example", ended.set)
        assert not lookup.left_s or ended.wait(SECONDS)
        seen.append((lookup.fault, names.addresses("node.example", 1)))
    assert seen == [
        ("", ["192.0.2.1"]),
        ("a fault", ["192.0.2.1"]),
        ("the name does not resolve to any address", ["192.0.2.1"]),
        ("", ["::1"]),
    ]
