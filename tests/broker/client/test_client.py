"""Tests for the client's threads, sockets and fork handling, against an in-memory node."""

import gc
import os
import random
import select
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest
import zmq

from broker.client import Client, Content, Delivery
from broker.client.queues.consuming import ConsumerManager
from broker.client.session.io_thread import IoThread
from broker.errors import (
    ClientClosed,
    ConfigError,
    ConnectFailed,
    ContentTooLarge,
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    SessionExpired,
)
from broker.protocol import encode_content
from tests.broker.client.loopback import Loopback
from tests.broker.client.session.support import give_up_after
from tests.support.cluster import eventually

ROOT = Path(__file__).resolve().parents[3]
SECONDS = 10.0


@pytest.fixture
def node() -> Iterator[Loopback]:
    with Loopback() as loopback:
        yield loopback


@pytest.fixture
def client(node: Loopback) -> Iterator[Client]:
    opened = Client(node.url, timeout=SECONDS)
    yield opened
    opened.close()


def until(condition: object) -> None:
    assert callable(condition)
    ends = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < ends
        time.sleep(0.005)


def is_readable(client: Client) -> bool:
    return bool(select.select([client.fileno()], [], [], 0)[0])


def test_publish_connects_lazily_and_close_sends_goodbye(client: Client, node: Loopback) -> None:
    assert not client.is_open
    client.publish(Content({"a": 1}, {}, b"x"), routing_key="q")
    assert client.is_open
    assert client.node == "loop"
    client.close()
    client.close()
    until(lambda: node.goodbyes == 1)
    with pytest.raises(ClientClosed):
        client.publish(b"", routing_key="q")


def test_pipeline_publishes_all_messages_and_flush_raises_error_once(
    client: Client, node: Loopback
) -> None:
    with client.pipeline(window=10) as pipeline:
        for number in range(1000):
            pipeline.publish(b"%d" % number, routing_key="q")
    assert node.published == [b"%d" % number for number in range(1000)]
    node.refuse["lost"] = 404
    pending = client.publish_nowait(b"", routing_key="lost")
    with pytest.raises(NotFound):
        pending.wait()
    with pytest.raises(NotFound):
        client.flush()
    client.flush()


def test_full_publish_window_blocks_until_timeout(node: Loopback) -> None:
    client = Client(node.url, publish_window=3).open()
    node.mute = True
    for _ in range(3):
        client.publish_nowait(b"", routing_key="q")
    with pytest.raises(DeadlineExceeded):
        client.publish_nowait(b"", routing_key="q", timeout=0.05)
    with pytest.raises(DeadlineExceeded):
        client.flush(timeout=0.05)
    client.collect()


def test_invalid_input_is_rejected_before_sending(client: Client, node: Loopback) -> None:
    client.open()
    with pytest.raises(ContentTooLarge, match="the body of the message has 1048577 bytes"):
        client.publish(bytes((1 << 20) + 1), routing_key="q")
    with pytest.raises(ContentTooLarge, match=r"headers of the message .*--header-bytes-max"):
        client.publish(encode_content(Content({}, {"h": "x" * (1 << 20)}, b"")), routing_key="q")
    with pytest.raises(ContentTooLarge, match=r"properties of the message .*--header-bytes-max"):
        client.publish(encode_content(Content({"p": "x" * (1 << 20)}, {}, b"")), routing_key="q")
    with pytest.raises(InvalidArgument, match="routing_key"):
        client.publish(b"", routing_key="x" * 256)
    for name in (b"bytes", None, 5, "\ud800"):
        with pytest.raises(InvalidArgument, match="routing_key"):
            client.publish(b"", routing_key=name)  # type: ignore[arg-type]
        with pytest.raises(InvalidArgument, match="exchange"):
            client.publish(b"", name)  # type: ignore[arg-type]
    for priority in (True, 1.5, "high", -1, 10, 1 << 70):
        with pytest.raises(InvalidArgument, match="priority"):
            client.publish(b"", routing_key="q", priority=priority)  # type: ignore[arg-type]
        with pytest.raises(InvalidArgument, match="priority"):
            client.publish_nowait(b"", routing_key="q", priority=priority)  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument, match="queue"):
        client.channel().consume("x" * 256)
    assert node.published == []
    client.publish(b"", routing_key="q")
    with pytest.raises(ConfigError, match="timeout"):
        Client(node.url, timeout=0)


def test_descriptor_is_readable_while_deliveries_are_pending(client: Client) -> None:
    channel = client.channel()
    channel.set_prefetch(2)
    consumer = channel.consume("q")
    assert client.next_event(0) is None
    assert not is_readable(client)
    for number in range(3):
        client.publish(b"%d" % number, routing_key="q")
    until(lambda: is_readable(client))
    first = client.next_event(SECONDS)
    assert isinstance(first, Delivery)
    assert (first.payload, first.consumer) == (b"0", consumer)
    second = client.next_event(SECONDS)
    assert isinstance(second, Delivery)
    assert client.next_event(0.05) is None
    assert not is_readable(client)
    first.ack()
    first.ack()
    second.ack()
    third = client.next_event(SECONDS)
    assert isinstance(third, Delivery)
    assert third.payload == b"2"
    channel.cancel(consumer)
    channel.close()
    channel.close()
    with pytest.raises(ClientClosed):
        channel.set_prefetch(1)


def test_no_ack_consumer_acknowledges_automatically(client: Client, node: Loopback) -> None:
    channel = client.channel()
    channel.set_prefetch(1)
    channel.consume("q", no_ack=True)
    for number in range(50):
        client.publish_nowait(b"%d" % number, routing_key="q")
    bodies = [event.payload for _ in range(50) if (event := client.next_event(SECONDS))]  # type: ignore[union-attr]
    assert bodies == [b"%d" % number for number in range(50)]
    until(lambda: len(node.settled) == 50)


def test_get_fetches_single_message(client: Client, node: Loopback) -> None:
    channel = client.channel()
    assert channel.get("q") is None
    client.publish(b"x", routing_key="q")
    delivery = channel.get("q")
    assert delivery is not None
    assert (delivery.payload, delivery.ready) == (b"x", 0)
    delivery.ack()
    until(lambda: len(node.settled) == 1)


@pytest.mark.slow
@pytest.mark.timing
def test_client_stays_usable_after_deadline(client: Client, node: Loopback) -> None:
    client.open()
    began = time.monotonic()
    with pytest.raises(DeadlineExceeded):
        client.inspect("nothing", timeout=0.1)
    assert time.monotonic() - began < 2
    client.publish(b"", routing_key="q")
    assert client.io_thread().core.unanswered == 0


def test_deadline_error_includes_reason_from_node(client: Client, node: Loopback) -> None:
    node.why = "n2 stopped: its disk is full"
    client.publish(b"", routing_key="q")
    with pytest.raises(DeadlineExceeded, match=node.why):
        client.inspect("nothing", timeout=0.1)


def test_error_suggests_wrong_port_if_tcp_server_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    give_up_after(monkeypatch, "_dial", 200)
    with socket.create_server(("127.0.0.1", 0)) as other:  # such as a node's HTTP port
        url = f"raftmq://127.0.0.1:{other.getsockname()[1]}//"
        with pytest.raises(ConnectFailed, match=r"this may not be a node's client port"):
            Client(url, connect_timeout=SECONDS).open()


def test_error_suggests_wrong_port_if_zmq_server_is_silent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    give_up_after(monkeypatch, "_send_hello", 500)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as other:  # such as a peer port
        url = f"raftmq://127.0.0.1:{other.bind_to_random_port('tcp://127.0.0.1')}//"
        with pytest.raises(ConnectFailed, match=r"not open the session in time: .* client port"):
            Client(url, connect_timeout=SECONDS).open()


def test_closed_clients_release_file_descriptors(node: Loopback) -> None:
    """Kombu pools and web frameworks may retain closed clients, and collection may be late."""
    gc.collect()
    gc.disable()
    try:
        before = len(os.listdir("/dev/fd"))
        clients = [Client(node.url, timeout=SECONDS).open() for _ in range(10)]
        assert len(os.listdir("/dev/fd")) >= before + len(clients)
        for client in clients:
            client.close()
        eventually(lambda: len(os.listdir("/dev/fd")) < before + 5, SECONDS, "descriptors to close")
    finally:
        gc.enable()


@pytest.mark.slow
@pytest.mark.timing
def test_closed_port_fails_fast() -> None:
    with Loopback() as gone:
        url = gone.url
    began = time.monotonic()
    with pytest.raises(ConnectFailed):
        Client(url).open()
    assert time.monotonic() - began < 3


def test_client_recovers_from_zero_connect_timeout(
    node: Loopback, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The I/O thread gives up before the caller waits for it."""
    client = Client(node.url)
    start = client._new_io_thread

    def quick_to_end(connect_s: float) -> IoThread:
        io = start(connect_s)
        eventually(lambda: io.opened.done, SECONDS, "the attempt to end")
        return io

    monkeypatch.setattr(client, "_new_io_thread", quick_to_end)
    with pytest.raises(ConnectFailed):
        client.open(0.0)
    with client:
        assert client.is_open


def test_short_connect_timeout_does_not_fail_other_threads(node: Loopback) -> None:
    client = Client(node.url)
    hasty, _ = client._get_or_start_thread(0.0)
    with client:
        assert client.is_open and isinstance(hasty.error, ConnectFailed)


def test_open_keeps_its_timeout_when_it_joins_a_longer_attempt() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        client = Client(f"raftmq://127.0.0.1:{silent.getsockname()[1]}", connect_timeout=SECONDS)
        patient, _ = client._get_or_start_thread(SECONDS)
        with pytest.raises(ConnectFailed, match="could not connect"):
            client.open(0.05)
        assert not patient.opened.done and patient.error is None
        client.collect()


@pytest.mark.slow
@pytest.mark.timing
def test_dead_node_barely_delays_connection(node: Loopback) -> None:
    with Loopback() as gone:
        dead = gone.port
    began = time.monotonic()
    with Client(f"raftmq://127.0.0.1:{dead},127.0.0.1:{node.port}//"):
        assert time.monotonic() - began < 1


@pytest.fixture
def stranger() -> Iterator[int]:
    """Provide a port that completes the handshake and then replies in another protocol.

    An HTTP server occasionally looks like this to the client.
    """
    with zmq.Context() as context, context.socket(zmq.ROUTER) as server:
        server.linger = 0
        port = server.bind_to_random_port("tcp://127.0.0.1", 15000, 30000)
        ends = threading.Event()

        def serve() -> None:
            while not ends.is_set():
                if server.poll(10):
                    server.send_multipart([server.recv_multipart()[0], b" 400 Bad Request"])

        thread = threading.Thread(target=serve)
        thread.start()
        yield port
        ends.set()
        thread.join()


@pytest.mark.slow
def test_port_with_foreign_protocol_is_skipped(
    stranger: int, node: Loopback, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(4):  # the nodes are tried in random order
        Client(f"raftmq://127.0.0.1:{stranger},127.0.0.1:{node.port}//").open().close()
    give_up_after(monkeypatch, "_drop_link", 1000)
    with pytest.raises(ConnectFailed, match="not a client port"):
        Client(f"raftmq://127.0.0.1:{stranger}//", connect_timeout=SECONDS).open()


def test_connection_attempts_leave_global_random_state_unchanged(stranger, monkeypatch):
    give_up_after(monkeypatch, "_drop_link", 100)
    before = random.getstate()
    with pytest.raises(ConnectFailed):
        Client(f"raftmq://127.0.0.1:{stranger}//", connect_timeout=SECONDS).open()
    assert random.getstate() == before


def test_session_resumes_after_node_restart() -> None:
    with Loopback() as first:
        client = Client(first.url, timeout=SECONDS).open()
        port = first.port
    done = threading.Event()

    def publish() -> None:
        client.publish(b"meanwhile", routing_key="q")
        done.set()

    thread = threading.Thread(target=publish)
    thread.start()
    with Loopback(port) as second:
        assert done.wait(SECONDS)
        thread.join()
        assert second.resumed == 1
        assert second.published == [b"meanwhile"]
        client.close()


def test_client_moves_to_reachable_nearer_node(monkeypatch: pytest.MonkeyPatch) -> None:
    # After one slow handshake, the client would not try to move again for a minute.
    monkeypatch.setattr("broker.client.session.io_thread.CONNECT_MS", 60_000)
    with Loopback() as first, Loopback() as second, Client(first.url, timeout=SECONDS) as client:
        first.nearer = f"127.0.0.1:{second.port}"
        client.publish(b"0", routing_key="q")
        number = 0
        while not second.published:
            assert number < 10_000
            number += 1
            client.publish(b"%d" % number, routing_key="q")
        assert second.resumed == 1
        assert client.resumed == 0  # no link was lost
        second.nearer = f"127.0.0.1:{first.port}"
        for _ in range(50):  # it does not move back immediately
            client.publish(b"", routing_key="q")
        assert first.resumed == 0
        sent = [b"%d" % each for each in range(number + 1)]
        # Publishes that were pending during the move are resent.
        assert sorted({*first.published, *second.published} - {b""}) == sorted(sent)


@pytest.mark.parametrize("there", [False, True], ids=["closed port", "silent port"])
def test_unreachable_nearer_node_is_ignored(there: bool) -> None:
    with socket.create_server(("127.0.0.1", 0)) as mute:
        port = mute.getsockname()[1]
        if not there:
            mute.close()
        with Loopback() as first, Client(first.url, timeout=SECONDS) as client:
            first.nearer = f"127.0.0.1:{port}"
            client.publish(b"", routing_key="q")
            io = client.io_thread()
            until(lambda: io._move_at > 0)  # the attempt to move has failed
            client.publish(b"", routing_key="q")
            assert client.is_linked
            assert first.sessions == 1
            assert first.resumed == client.resumed == 0
            assert client._io is not None
            assert client._io._nearer is None


def test_expired_session_fails_all_calls() -> None:
    with Loopback() as first:
        client = Client(first.url, timeout=SECONDS).open()
        port = first.port
        first.mute = True
        pending = client.publish_nowait(b"", routing_key="q")
    with Loopback(port, expire=True):
        with pytest.raises(SessionExpired):
            client.next_event(SECONDS)
        with pytest.raises(SessionExpired):
            pending.wait()
        with pytest.raises(SessionExpired):
            client.publish(b"", routing_key="q")
        assert is_readable_after_failure(client)
        assert isinstance(client.error, SessionExpired)


def test_expired_session_is_reopened_unless_it_had_consumers() -> None:
    with Loopback() as first:
        client, consumer = (Client(first.url, timeout=SECONDS, reopens=True) for _ in range(2))
        client.open()
        consumer.channel().consume("q")
        port = first.port
    with Loopback(port, expire=True) as second:
        until(lambda: all(isinstance(each.error, SessionExpired) for each in (client, consumer)))
        client.publish(b"1", routing_key="q")
        assert client.error is None and second.published == [b"1"] and second.sessions == 1
        with pytest.raises(SessionExpired):
            consumer.publish(b"2", routing_key="q")
        client.close()
        with pytest.raises(ClientClosed):
            client.publish(b"3", routing_key="q")


def is_readable_after_failure(client: Client) -> bool:
    io = client._io
    assert io is not None
    return bool(select.select([io.part(ConsumerManager).events.fileno(io)], [], [], 0)[0])


def test_client_gives_up_after_reconnect_timeout() -> None:
    with Loopback() as node:
        client = Client(node.url, reconnect=0.3).open()
    with pytest.raises(ConnectFailed):
        client.next_event(SECONDS)


def test_io_thread_exception_reaches_callers(client: Client) -> None:
    io = client.open().io_thread()
    pending: list[BaseException] = []

    def wait() -> None:
        try:
            client.next_event(SECONDS)
        except Exception as error:  # noqa: BLE001 - checked below
            pending.append(error)

    thread = threading.Thread(target=wait)
    thread.start()
    io.submit(lambda: 1 // 0)  # type: ignore[arg-type]
    thread.join(SECONDS)
    assert isinstance(pending[0].__cause__, ZeroDivisionError)


def test_garbage_collected_client_stops_its_thread(node: Loopback) -> None:
    io = Client(node.url).open().io_thread()
    gc.collect()
    until(lambda: io.ended.done)


def in_child(act: object) -> int:
    """Run `act` in a forked child and return the exit status, which is 0 unless it raised."""
    assert callable(act)
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            act()
            code = 0
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def test_forked_publisher_opens_own_session(client: Client, node: Loopback) -> None:
    client.publish(b"parent", routing_key="q")

    def child() -> None:
        client.publish(b"child", routing_key="q")
        client.close()

    assert in_child(child) == 0
    client.publish(b"parent again", routing_key="q")
    assert node.published == [b"parent", b"child", b"parent again"]
    assert node.sessions == 2
    assert node.resumed == 0


def test_forked_consumer_is_closed_without_affecting_parent(client: Client, node: Loopback) -> None:
    channel = client.channel()
    channel.consume("q")
    client.publish(b"1", routing_key="q")
    delivery = client.next_event(SECONDS)
    assert isinstance(delivery, Delivery)

    def child() -> None:
        for call in (
            lambda: client.publish(b"", routing_key="q"),
            lambda: client.next_event(0),
            lambda: channel.set_prefetch(1),
            delivery.ack,
        ):
            with pytest.raises(ClientClosed):
                call()
        client.collect()
        client.close()

    assert in_child(child) == 0
    delivery.ack()
    until(lambda: len(node.settled) == 1)
    assert node.sessions == 1


GREEN = """
import gevent.monkey; gevent.monkey.patch_all()
import gevent, sys, time
from broker.client import Client
client = Client(sys.argv[1], timeout=10).open()
assert client.next_event(0.05) is None
channel = client.channel()
channel.consume("q")
def tick():
    for _ in range(11):
        gevent.sleep(0.01)
    client.publish(b"ticked", routing_key="q")
gevent.spawn(tick)
ticked = client.next_event(10)
assert ticked is not None, "other greenlets were blocked"
ticked.ack()
got = []
def consume():
    while len(got) < 200:
        event = client.next_event(10)
        got.append(event.payload)
        event.ack()
consumer = gevent.spawn(consume)
publishers = [
    gevent.spawn(lambda: [client.publish(b"x", routing_key="q") for _ in range(50)])
    for _ in range(4)
]
gevent.joinall([*publishers, consumer], timeout=20, raise_error=True)
assert len(got) == 200
with client.pipeline(window=10) as pipeline:
    for _ in range(500):
        pipeline.publish(b"y", routing_key="r")
client.close()
print("fine")
"""


EVENTLET = """
import eventlet; eventlet.monkey_patch()
import sys
from broker.client import Client
client = Client(sys.argv[1], timeout=10).open()
assert client.next_event(0.05) is None
channel = client.channel()
channel.consume("q")
def tick():
    for _ in range(11):
        eventlet.sleep(0.01)
    client.publish(b"ticked", routing_key="q")
eventlet.spawn(tick)
ticked = client.next_event(10)
assert ticked is not None, "other greenlets were blocked"
ticked.ack()
got = []
def consume():
    while len(got) < 200:
        event = client.next_event(10)
        got.append(event.payload)
        event.ack()
def publish():
    for _ in range(50):
        client.publish(b"x", routing_key="q")
work = [eventlet.spawn(consume), *(eventlet.spawn(publish) for _ in range(4))]
with eventlet.Timeout(20):
    for each in work:
        each.wait()
with client.pipeline(window=10) as pipeline:
    for _ in range(500):
        pipeline.publish(b"y", routing_key="r")
client.close()
print("fine")
"""


@pytest.mark.slow
@pytest.mark.parametrize(("library", "script"), [("gevent", GREEN), ("eventlet", EVENTLET)])
def test_client_works_under_gevent_and_eventlet(node: Loopback, library: str, script: str) -> None:
    if find_spec(library) is None:  # an import would install fork hooks in this process
        pytest.skip(f"{library} is not installed")
    done = subprocess.run(
        [sys.executable, "-c", script, node.url],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.stdout == "fine\n", done.stderr
