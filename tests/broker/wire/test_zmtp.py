"""Tests for parsing a ZMTP byte stream that is split at arbitrary points.

`test_router_socket.py` tests against libzmq itself.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.wire.zmtp import (
    COMMAND,
    GREETING_BYTES,
    LONG,
    MORE,
    UNKNOWN_SENDER_BYTES_MAX,
    ZmtpDecoder,
    ZmtpError,
    encode_frame,
    encode_handshake,
)

ROUTERS = frozenset({b"ROUTER"})
HELLO = encode_handshake(b"ROUTER", b"me")
MESSAGE_BYTES_MAX = 1000


def wire() -> ZmtpDecoder:
    return ZmtpDecoder(ROUTERS, MESSAGE_BYTES_MAX)


def ready() -> ZmtpDecoder:
    opened = wire()
    assert opened.receive(HELLO) == []
    assert opened.ready
    return opened


def command(body: bytes) -> bytes:
    return bytes((COMMAND, len(body))) + body


@pytest.mark.slow
@given(
    messages=st.lists(st.binary(max_size=600), max_size=8),
    cuts=st.lists(st.integers(1, 400), min_size=1, max_size=20),
)
def test_messages_are_reassembled_from_any_split(messages: list[bytes], cuts: list[int]) -> None:
    data = HELLO + b"".join(map(encode_frame, messages))
    into, got, place, turn = wire(), [], 0, 0
    while place < len(data):
        size = cuts[turn % len(cuts)]
        got += into.receive(data[place : place + size])
        place, turn = place + size, turn + 1
    assert got == messages
    assert into.ready
    assert into.identity == b"me"


@pytest.mark.parametrize("size", [0, 255, 256, MESSAGE_BYTES_MAX])
def test_short_and_long_frames_are_decoded(size: int) -> None:
    assert ready().receive(encode_frame(b"x" * size)) == [b"x" * size]


def test_multipart_message_is_received_as_empty() -> None:
    parts = bytes((MORE, 1)) + b"a" + bytes((MORE, 0)) + encode_frame(b"b")
    assert ready().receive(parts + encode_frame(b"whole")) == [b"", b"whole"]


def test_ping_is_answered_with_context_and_pong_is_ignored() -> None:
    opened = ready()
    assert opened.receive(command(b"\x04PING\x00\x0acontext") + encode_frame(b"x")) == [b"x"]
    assert opened.answers == command(b"\x04PONGcontext")
    opened.answers = b""
    opened.receive(command(b"\x04PONGcontext"))
    assert not opened.answers


def test_only_last_ping_of_burst_is_answered() -> None:
    opened = ready()
    pings = b"".join(command(b"\x04PING\x00\x0a%d" % number) for number in range(10_000))
    assert opened.receive(pings + encode_frame(b"x")) == [b"x"]
    assert opened.answers == command(b"\x04PONG9999")


def test_greeting_alone_does_not_complete_handshake() -> None:
    greeted = wire()
    greeted.receive(HELLO[:GREETING_BYTES])
    assert not greeted.ready


GREETING = HELLO[:GREETING_BYTES]
RUBBISH = {
    "http": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "amqp": b"AMQP\x00\x00\x09\x01",
    "one wrong byte": b"\x00",
    "a signature that ends otherwise": b"\xff" + bytes(63),
    "zmtp 2": GREETING[:10] + b"\x01" + GREETING[11:],
    "another mechanism": GREETING.replace(b"NULL\0", b"CURVE"),
    "a message before ready": GREETING + encode_frame(b"x"),
    "a long message before ready": GREETING + encode_frame(b"x" * 300),
    "another command before ready": GREETING + command(b"\x04PING\0\0"),
    "a socket of another type": encode_handshake(b"PUB"),
    "a socket without a type": GREETING + command(b"\x05READY"),
    "properties without an end": GREETING + command(b"\x05READY\x0bSocket-Type\0\0\xff\xff"),
    "half a property": GREETING + command(b"\x05READY\xffSocket"),
    "an identity of the node's own": encode_handshake(b"ROUTER", b"\0\0\0\0\1"),
    "a long identity": GREETING
    + bytes((COMMAND | LONG,))
    + (26 + 13 + 300).to_bytes(8, "big")
    + encode_handshake(b"ROUTER", b"")[GREETING_BYTES + 2 : -4]
    + (300).to_bytes(4, "big")
    + b"i" * 300,
    "a message that is too long": HELLO + encode_frame(b"x" * (MESSAGE_BYTES_MAX + 1)),
    "a command without an end": HELLO + bytes((COMMAND | LONG,)) + b"\xff" * 8,
    "unknown flags": HELLO + b"\x08\x00",
    "a command in parts": HELLO + bytes((COMMAND | MORE, 0)),
}


@pytest.mark.parametrize("data", RUBBISH.values(), ids=RUBBISH.keys())
@pytest.mark.parametrize("at_once", [True, False])
def test_malformed_input_raises_zmtp_error(data: bytes, at_once: bool) -> None:
    into = wire()
    with pytest.raises(ZmtpError):  # noqa: PT012 - any byte may raise
        if at_once:
            into.receive(data)
        else:
            for place in range(len(data)):
                into.receive(data[place : place + 1])


def test_fragmented_frame_is_joined_once() -> None:
    """Joining after every 64 KiB fragment would copy a 16 MiB frame 128 times."""
    large = ZmtpDecoder(ROUTERS, 1 << 24)
    large.receive(HELLO)
    data = encode_frame(bytes(1 << 24))
    got: list[bytes] = []
    joined = []
    for place in range(0, len(data), 1 << 16):
        got += large.receive(data[place : place + (1 << 16)])
        joined.append(len(large._body))
    assert [len(each) for each in got] == [1 << 24]
    assert max(joined) == len(data) // (1 << 16)
    assert not large._parts


@pytest.mark.parametrize("cut", [1, 9, 20, 500])
def test_large_message_is_accepted_only_with_known_prefix(cut: int) -> None:
    small, large = b"s" * UNKNOWN_SENDER_BYTES_MAX, b"friend" + b"l" * UNKNOWN_SENDER_BYTES_MAX
    asked: list[bytes] = []

    def knows(beginning: bytes) -> bool:
        asked.append(beginning)
        return beginning.startswith(b"friend")

    opened = ZmtpDecoder(ROUTERS, 1 << 20)
    opened.limit_unknown_senders(knows)
    data = HELLO + encode_frame(small) + encode_frame(large) + encode_frame(large)
    got = [part for at in range(0, len(data), cut) for part in opened.receive(data[at : at + cut])]
    assert got == [small, large, large]
    assert asked == [large[:32]]

    stranger = ZmtpDecoder(ROUTERS, 1 << 20)
    stranger.limit_unknown_senders(knows)
    with pytest.raises(ZmtpError, match="unknown sender"):
        stranger.receive(HELLO + encode_frame(b"x" * (UNKNOWN_SENDER_BYTES_MAX + 1))[:100])
