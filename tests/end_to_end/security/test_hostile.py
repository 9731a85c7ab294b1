"""Tests that a node counts malformed frames and keeps serving other clients."""

import random
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from hashlib import blake2b

import lmdb
import msgspec
import pytest

from broker import protocol
from broker.wire.commands import QueueRemove, encode
from broker.wire.features import NEWEST
from broker.wire.peers import (
    ConfirmRecord,
    Forward,
    Leads,
    Lost,
    PeerFrame,
    PeerRequest,
    PeerResponse,
    RaftRecord,
    Relay,
    ReplyRecord,
    encode_peer_frame,
)
from raftlog.record import unseal
from tests.end_to_end.raw_client import RawClient, hello, round_trip
from tests.support.cluster import Cluster, ClusterNode, eventually

SEED = 7650
STRANGE_TERM = 1 << 60
MALFORMED = "raftmq_malformed_frames_total"

pytestmark = pytest.mark.slow

HELLO = hello()


@pytest.fixture(autouse=True)
def _others_are_served(calm_cluster: Cluster) -> Iterator[None]:
    """Check after each test that no node has restarted and that all still serve clients."""
    before = [node.process for node in calm_cluster.nodes]
    yield
    calm_cluster.wait_ready()
    assert [node.process for node in calm_cluster.running] == before
    for node in calm_cluster.nodes:
        assert round_trip(node.port, "well", b"good") == b"good"


def malformed_frames() -> list[bytes]:
    """Return frames that are invalid in every protocol version."""
    chance = random.Random(SEED)
    hello = protocol.encode_operations(1, [HELLO])
    frames = [b"", b"\x00", b"\x01", b"\xff" * 64, b"\x02" + hello[1:], hello + b"\x00"]
    frames += [chance.randbytes(chance.randrange(1, 400)) for _ in range(100)]
    frames += [b"\x01" + chance.randbytes(chance.randrange(1, 400)) for _ in range(100)]
    frames += [hello[:length] for length in range(1, len(hello))]
    # Deep nesting up to the size limit for unauthenticated clients, and huge length prefixes.
    frames += [b"\x01" + opening * 20_000 for opening in (b"\x91", b"\x81\xa1a", b"\x92\x01")]
    frames += [b"\x01\xdd\xff\xff\xff\xff", b"\x01\x92\x01\xdd\xff\xff\xff\xff"]
    frames += [b"\x01\x92\x01\x91\x93\x03\xc6\xff\xff\xff\xff", b"\x01" + b"\xc1" * 50]
    return frames


def send_all(port: int, frames: list[bytes]) -> None:
    with RawClient(port) as link:
        for frame in frames:
            link.send(frame)


def wait_counted(node: ClusterNode, before: float, count: int) -> None:
    eventually(
        lambda: node.metric(MALFORMED) >= before + count,
        10,
        f"{count} malformed frames counted (from {before}; now {node.metric(MALFORMED)})",
    )


@pytest.mark.parametrize("port", ["port", "peer_port"])
def test_malformed_frames_are_counted(calm_cluster: Cluster, port: str) -> None:
    node = calm_cluster.nodes[0]
    before = node.metric(MALFORMED)
    frames = malformed_frames()
    with RawClient(getattr(node, port)) as link:
        for frame in frames:
            link.send(frame)
        # Closing a socket with unread responses makes the kernel drop unsent data.
        wait_counted(node, before, len(frames))


@pytest.mark.parametrize("port", ["port", "peer_port"])
def test_multipart_messages_are_counted_as_malformed(calm_cluster: Cluster, port: str) -> None:
    node = calm_cluster.nodes[0]
    before = node.metric(MALFORMED)
    with RawClient(getattr(node, port)) as link:
        for parts in ([b"", b""], [b"a", b"b", b"c"], [b""] * 50):
            link.send(*parts)
        wait_counted(node, before, 3)


@pytest.mark.parametrize("port", ["port", "peer_port"])
def test_node_survives_non_zeromq_traffic(calm_cluster: Cluster, port: str) -> None:
    chance = random.Random(SEED)
    zmtp_greeting = b"\xff" + bytes(8) + b"\x7f\x03\x00NULL" + bytes(48)
    openings = [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + chance.randbytes(200),
        b"AMQP\x00\x00\x09\x01",
        zmtp_greeting + chance.randbytes(300),
        zmtp_greeting + b"\x06" + b"\xff" * 8,
        chance.randbytes(2000),
        b"",
    ]
    for opening in openings:
        with socket.create_connection(("127.0.0.1", getattr(calm_cluster.nodes[0], port))) as link:
            link.sendall(opening)


def strange_peer_frames(cluster: Cluster) -> list[bytes]:
    """Return well-formed peer frames from nodes of other clusters."""
    address = "127.0.0.1:1"
    leads = [Leads([(shard, STRANGE_TERM) for shard in range(100)])]
    return [
        encode_peer_frame(PeerFrame(b"another", "n2", 1, 1, 1, address, list(leads))),
        encode_peer_frame(PeerFrame(b"", "n2", 1, 1, 1, address, list(leads))),
        encode_peer_frame(PeerFrame(b"another", "n9", 1, 1, 1, address, list(leads))),
        encode_peer_frame(PeerFrame(b"another", "\x00" * 10_000, 1, 1, 1, address, [])),
    ]


def test_frames_from_other_cluster_are_ignored(calm_cluster: Cluster) -> None:
    node = calm_cluster.nodes[0]
    send_all(node.peer_port, strange_peer_frames(calm_cluster))
    round_trip(node.port, "well", b"good")
    # Terms may grow meanwhile, for example when a shard moves to its preferred leader.
    assert max(view.term for view in calm_cluster.status(node).shards) < STRANGE_TERM


def operations() -> list[protocol.AnyOperation]:
    """Return well-formed operations with invalid arguments."""
    big = 2**63
    p = protocol
    return [
        p.Consume(seq=1, consumer=-1, queue="nowhere", window=-5),
        p.Consume(seq=2, consumer=big, queue="\x00" * 300, window=big),
        p.Cancel(seq=3, shard=9999, consumer=5),
        p.Cancel(seq=4, shard=-1, consumer=5),
        p.CreditConsumer(seq=5, shard=9999, consumer=5, window=10),
        p.CreditConsumer(seq=6, shard=0, consumer=5, window=-10),
        p.SettleMessages(seq=7, shard=9999, queue=1, outcome=0, ids=(1, 2, 3)),
        p.SettleMessages(seq=8, shard=1, queue=-1, outcome=99, ids=(-1, big)),
        p.SettleMessages(seq=9, shard=1, queue=1, outcome=0, ids=()),
        p.AttachSession(seq=10, shard=9999, held=((1, 1),)),
        p.AttachSession(seq=11, shard=0, held=((big, -1),)),
        p.AttachSession(seq=12, shard=protocol.MEMORY_SHARD, held=((1, 1),)),
        p.FetchMessage(seq=13, queue=""),
        p.FetchMessage(seq=-14, queue="q" * 100_000),
        p.DeclareExchange(seq=15, name="", kind="direct"),
        p.DeclareExchange(seq=16, name="odd", kind="no such kind"),
        p.DeleteExchange(seq=17, name=""),
        p.DeclareQueue(seq=18, name=""),
        p.DeclareQueue(seq=19, name="\ud7ff" * 500),
        p.DeclareQueue(seq=20, name="odd", arguments={"x-max-priority": "many", "x-n": [{}]}),
        p.DeclareQueue(seq=21, name="odd", arguments={"": {"": {"": [None, 1.5, b"\xff"]}}}),
        p.BindQueue(seq=22, queue="nowhere", exchange="nowhere", routing_key="k" * 100_000),
        p.Publish(23, "nowhere", "key", True, 99, {"ttl_ms": "soon"}, b"not a content"),
        p.Publish(24, "", "nowhere", True, -1, None, b""),
        p.Publish(big, "", "nowhere", False, 0, {"deep": [[[[]]]]}, b""),
        p.PurgeQueue(seq=25, name="nowhere"),
        p.Inspect(seq=26, what="everything", arguments={"a": 1}),
        p.RemoveMessages(seq=28, queue="nowhere", ids=(1,)),
        p.RemoveMessages(seq=29, queue="well", ids=(-1, big, 5)),
        p.WakeMessages(seq=30, queue="", ids=()),
        p.MoveMessages(seq=31, queue="well", ids=(big,), exchange="nowhere"),
        p.MoveMessages(seq=32, queue="well", ids=(big,), exchange="", routing_key="k" * 100_000),
        p.RevokeTasks(seq=33, keys=(-1, big)),
        p.RevokeTasks(seq=34, keys=tuple(range(2000))),
        p.Browse(seq=35, queue="nowhere"),
        p.Browse(seq=36, queue="well", state="lost", limit=-5, after=(-1, big, 3, 4)),
        p.Browse(seq=37, queue="well", after=(big, big), limit=1000, preview=65_536),
        p.Browse(seq=38, queue="well", ids=(0, big), task="t" * 100_000),
        p.FindTasks(seq=39, task_ids=("",) * 1000),
        p.FindTasks(seq=40, task_ids=()),
        p.FindTasks(seq=41, task_ids=("t" * 100_000,)),
        HELLO,
        p.Goodbye(),
        p.Publish(27, "", "nowhere", True, 0, None, b"after the goodbye"),
    ]


def test_node_survives_operations_with_invalid_arguments(calm_cluster: Cluster) -> None:
    for node in calm_cluster.nodes:
        with RawClient(node.port) as link:  # before any Hello
            for operation in operations():
                if not isinstance(operation, protocol.Hello):
                    link.send_operations(operation)
        with RawClient(node.port) as link:  # in a session, one by one
            link.open_session()
            for operation in operations():
                link.send_operations(operation)
        with RawClient(node.port) as link:  # in a session, in one frame, with an invalid floor
            link.open_session()
            link.send_operations(*operations(), floor=2**63)
            link.send_operations(*operations(), floor=-1)


@pytest.mark.parametrize("operation", operations(), ids=lambda o: type(o).__name__)
def test_invalid_operation_is_never_left_without_response(
    calm_cluster: Cluster, operation: protocol.AnyOperation
) -> None:
    """Without a response, the client would resend the operation forever."""
    if not hasattr(operation, "seq") or isinstance(operation, protocol.Hello):
        return
    with RawClient(calm_cluster.nodes[0].port) as link:
        link.open_session()
        link.ask(operation)


@pytest.mark.parametrize("what", ["arguments", "options"])
def test_node_survives_data_nested_to_decoder_limit(calm_cluster: Cluster, what: str) -> None:
    """Later stages run deeper in the stack, but must decode whatever the first accepts."""
    pack = msgspec.msgpack.encode
    with RawClient(calm_cluster.nodes[0].port) as link:
        link.open_session()
        link.ask(protocol.DeclareQueue(1, "deep"))
        for number, depth in enumerate([*range(1, 300, 10), *range(300, 1100)], start=2):
            nested = b"\x81\xa1a" * depth + b"\x80"
            if what == "arguments":  # tag, seq, name, 4 flags, arguments
                flags = b"\xc2\xc3\xc2\xc2"
                operation = b"\x98\x0c" + pack(number) + pack(f"deep{depth}") + flags + nested
            else:  # tag, seq, exchange, key, mandatory, priority, options, payload
                head = b"\x98\x03" + pack(number) + pack("") + pack("deep") + b"\xc2\x00"
                operation = head + nested + pack(b"")
            link.send(b"\x01\x92\x01\x91" + operation)
        answer = link.ask(protocol.DeclareQueue(number + 1, "deep"))
        assert isinstance(answer, protocol.Replied), answer


@pytest.mark.parametrize(
    "first",
    [
        protocol.BindQueue(2, "twice", "amq.direct", "key"),
        protocol.Publish(2, "", "twice", True, 0, None, b"body"),
        protocol.PurgeQueue(2, "twice"),
        protocol.FetchMessage(2, "twice"),
        protocol.DeleteQueue(2, "twice"),
    ],
    ids=lambda operation: type(operation).__name__,
)
def test_node_survives_reuse_of_sequence_number_for_different_operation(
    calm_cluster: Cluster, first: protocol.AnyOperation
) -> None:
    """Shards replay the response to the first operation, which does not fit the second."""
    with RawClient(calm_cluster.nodes[0].port) as link:
        link.open_session()
        link.ask(protocol.DeclareQueue(1, "twice"))
        link.ask(first)
        link.send_operations(protocol.DeclareQueue(2, "twice"))
        link.send_operations(protocol.DeleteQueue(2, "twice"))
        link.send_operations(protocol.PurgeQueue(2, "twice"))
        answer = link.ask(protocol.DeclareQueue(3, "twice"))
        assert isinstance(answer, protocol.Replied), answer


def test_deeply_nested_map_keys_are_rejected(calm_cluster: Cluster) -> None:
    """A map key can be a nested array, which counts toward the nesting limit."""
    pack = msgspec.msgpack.encode
    head = b"\x01\x92\x01\x91\x98\x03"
    with RawClient(calm_cluster.nodes[0].port) as link:
        link.open_session()
        link.ask(protocol.DeclareQueue(1, "keys"))
        for number, depth in enumerate([*range(40, 900, 50), *range(900, 1000)], start=2):
            options = b"\x81\xa1a\x81" + b"\x91" * depth + b"\x01\x01"
            rest = b"\xc2\x00" + options + pack(b"")
            link.send(head + pack(number) + pack("") + pack("keys") + rest)
        answer = link.ask(protocol.DeclareQueue(number + 1, "keys"))
        assert isinstance(answer, protocol.Replied), answer
        assert answer.value[1] == 0, "nothing of it went into the queue"


def test_duplicate_routing_id_cannot_use_other_clients_session(calm_cluster: Cluster) -> None:
    """Fixed routing IDs are common with ZeroMQ, so a session is tied to its connection."""
    port = calm_cluster.nodes[0].port
    with RawClient(port, name=b"till-7") as first, RawClient(port, name=b"till-7") as second:
        first.open_session()
        first.ask(protocol.DeclareQueue(1, "till"))
        first.ask(protocol.Publish(2, "", "till", True, 0, None, b"card 4711"))
        second.send_operations(protocol.FetchMessage(51, "till"))
        (denied,) = second.answers()
        assert isinstance(denied, protocol.Denied)
        assert denied.text == "a new connection must begin with Hello"
        fetched = first.ask(protocol.FetchMessage(3, "till"))
        assert isinstance(fetched, protocol.Fetched)
        assert fetched.payload == b"card 4711"


@pytest.mark.parametrize("size", [0, 15, 65, 60_000])
def test_session_token_of_invalid_length_is_denied(calm_cluster: Cluster, size: int) -> None:
    with RawClient(calm_cluster.nodes[0].port) as link:
        link.send_operations(hello(token=b"t" * size))
        (denied,) = link.answers()
        assert isinstance(denied, protocol.Denied), denied


@pytest.mark.parametrize(
    "operation",
    [
        protocol.SettleMessages(1, 1, 1, 0, (1,) * (protocol.IDS_MAX + 1)),
        protocol.AttachSession(1, 1, ((1, 1),) * (protocol.HELD_MAX + 1)),
    ],
    ids=lambda operation: type(operation).__name__,
)
def test_oversized_id_lists_are_rejected(
    calm_cluster: Cluster, operation: protocol.AnyOperation
) -> None:
    with RawClient(calm_cluster.nodes[0].port) as link:
        link.open_session()
        link.send_operations(operation)
        answers: list[protocol.AnyAnswer] = []
        while not answers:  # a frame may contain only a heartbeat
            frame = link.answers()
            assert frame, "no answer"
            answers = [
                each for each in frame if not isinstance(each, protocol.Beat | protocol.Resync)
            ]
        refused = answers[0]
        assert isinstance(refused, protocol.RefusedAnswer)
        assert refused.code == 501


def test_flood_of_operations_does_not_starve_other_clients(calm_cluster: Cluster) -> None:
    node = calm_cluster.nodes[0]
    cancel = msgspec.msgpack.encode(protocol.Cancel(1, 9999, 1))
    count = protocol.OPERATIONS_MAX
    frame = b"\x01\x92\x01\xdd" + count.to_bytes(4, "big") + cancel * count
    with RawClient(node.port) as flood, ExitStack() as stack:
        other = stack.enter_context(RawClient(node.port))
        flood.open_session()
        other.open_session()
        for _ in range(6):  # several seconds of work
            flood.send(frame)
        for seq in range(1, 20):
            other.send_operations(protocol.DeclareQueue(seq, "well"))
        wanted = set(range(1, 20))
        deadline = time.monotonic() + 60
        while wanted and time.monotonic() < deadline:
            answers = other.answers(2000)  # as long as a client waits before it resends
            wanted -= {a.seq for a in answers if isinstance(a, protocol.Replied)}
            if any(isinstance(each, protocol.Denied) for each in answers):
                # On a busy machine, other nodes may have taken over meanwhile. The old connection
                # still receives a denial for each request.
                other, wanted = stack.enter_context(RawClient(node.port)), set(range(1, 20))
                other.open_session()
            if not answers or any(isinstance(each, protocol.Resync) for each in answers):
                for seq in sorted(wanted):
                    other.send_operations(protocol.DeclareQueue(seq, "well"))
        assert not wanted


def test_duplicate_node_id_does_not_displace_real_node(calm_cluster: Cluster) -> None:
    """Frames with a known node ID but a different disk ID are rejected."""
    names = ",".join(sorted(node.id for node in calm_cluster.nodes))
    cluster = blake2b(f"test/{names}".encode(), digest_size=8).digest()
    for node in calm_cluster.nodes:
        named = next(other for other in calm_cluster.nodes if other is not node)
        before = node.metric(MALFORMED)
        with RawClient(node.peer_port) as link:
            for number in range(1, 21):
                frame = PeerFrame(cluster, named.id, 1, number, 0, "h:1", [Lost()], disk=b"d" * 16)
                link.send(encode_peer_frame(frame))
            wait_counted(node, before, 20)
    for node in calm_cluster.nodes:
        round_trip(node.port, f"after-{node.id}", b"still there")


def disk_of(node: ClusterNode) -> bytes:
    """Return a running node's disk ID, which peers require in frames from that node."""
    with lmdb.open(str(node.data_dir), readonly=True, lock=False, max_dbs=8) as environment:
        meta = environment.open_db(b"meta", create=False)
        with environment.begin(db=meta) as transaction:
            record = transaction.get(b"disk")
    assert record is not None
    return unseal(b"disk", record)


def test_node_survives_invalid_peer_records(calm_cluster: Cluster) -> None:
    """Commands that the state machines cannot apply must never enter a log.

    A peer of another version could send such records. Malicious peers are out of scope, because the
    peer port is only for trusted nodes.
    """
    names = ",".join(sorted(node.id for node in calm_cluster.nodes))
    cluster = blake2b(f"test/{names}".encode(), digest_size=8).digest()
    alien = encode(QueueRemove(0, 0, 0, 1))
    records = [
        *(
            Forward(shard, [(0, b"\xff"), (0, b""), (0, b"\x93\x0a\xa1\xff\x01")])
            for shard in range(5)
        ),
        *(Forward(shard, [(0, alien)]) for shard in (-1, 1, 2, 3, 9999, protocol.MEMORY_SHARD)),
        PeerResponse(1, {1: 5}),
        PeerResponse(-1, [1]),
        PeerRequest(-1, "nothing"),
        Relay(-1, [b"\xff"]),
        ReplyRecord(-1, -1, -1, -1, None),
        ConfirmRecord(0, 2**63, [(1, [1])]),
        *(RaftRecord(group, 1, b"\xff\x00") for group in (-1, 0, 1, 9999)),
    ]
    for node in calm_cluster.nodes:
        sender = next(other for other in calm_cluster.nodes if other is not node)
        disk = disk_of(sender)
        before = node.metric(MALFORMED)
        with RawClient(node.peer_port) as link:
            for number, record in enumerate(records, start=1):
                frame = PeerFrame(
                    cluster, sender.id, 1, number, 0, "h:1", [record], disk=disk, features=NEWEST
                )
                link.send(encode_peer_frame(frame))
            wait_counted(node, before, 2)  # at least the last two Raft records
