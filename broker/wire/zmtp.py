"""Sans-I/O encoder and decoder for one ZeroMQ connection.

The protocol is ZMTP 3.1 with the NULL mechanism: https://rfc.zeromq.org/spec/37/. Each side sends
its 64-byte greeting and its READY command without waiting for the other. After that, it may send
messages and the commands PING, PONG, PROOF and ERROR. Invalid data at any stage raises `ZmtpError`,
and the connection must then be closed.

A frame has this layout:

    flags    u8: 1 more parts follow, 2 long, 4 a command
    size     u8, or u64 big-endian when long
    body

Nodes use two extensions that other implementations ignore: the `Proof` property of READY, which
authenticates a peer, and the PROOF command, which replaces that proof. ERROR gives the reason for
closing a connection.
"""

from collections.abc import Callable
from typing import Final

MORE: Final = 1
LONG: Final = 2
COMMAND: Final = 4

SHORT_BYTES_MAX: Final = 255
COMMAND_BYTES_MAX: Final = 8192
IDENTITY_BYTES_MAX: Final = 255
REASON_BYTES_MAX: Final = 240
CONTEXT_BYTES_MAX: Final = 16
"""Maximum size of the context in a PING, which the PONG echoes."""
GREETING_BYTES: Final = 64
UNKNOWN_SENDER_BYTES_MAX: Final = 64 << 10
"""Maximum size of a message from an unknown sender. It is enough for a `Hello` or a join
request.
"""
FRAGMENTS_MAX: Final = 64
"""Number of buffered fragments of a short message at which they are joined into one.

Joining saves memory, because the overhead of a tiny fragment exceeds its size.
"""
PREFIX_BYTES: Final = 32
"""Number of bytes read from an oversized message to identify its sender."""

_SIGNATURE: Final = b"\xff" + bytes(8) + b"\x7f"
_GREETING: Final = _SIGNATURE + b"\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
_MECHANISM: Final = slice(12, 32)
_READY: Final = b"\x05READY"
_PING: Final = b"\x04PING"
_PONG: Final = b"\x04PONG"
_PROOF: Final = b"\x05PROOF"
_ERROR: Final = b"\x05ERROR"

PING: Final = bytes((COMMAND, 7)) + _PING + bytes(2)
"""An encoded PING command.

Its time to live is 0 (no timeout), because each side monitors its own connections.
"""

assert len(_GREETING) == GREETING_BYTES


class ZmtpError(ValueError):
    """The data is not valid ZMTP, or it uses an unsupported part of the protocol."""


def encode_frame(message: bytes) -> bytes:
    """Encode a single-part message as a frame."""
    size = len(message)
    if size <= SHORT_BYTES_MAX:
        return bytes((0, size)) + message
    return b"".join((b"\x02", size.to_bytes(8, "big"), message))


def encode_long_header(size: int) -> bytes:
    """Return the frame header for a long single-part message.

    This lets a sender write the header and the body without concatenating them.
    """
    return b"\x02" + size.to_bytes(8, "big")


def encode_handshake(socket_type: bytes, identity: bytes = b"", proof: bytes = b"") -> bytes:
    """Return the greeting and READY command with which each side opens a connection."""
    ready = _READY + _property(b"Socket-Type", socket_type) + _property(b"Identity", identity)
    if proof:
        ready += _property(b"Proof", proof)
    return _GREETING + _as_command(ready)


def encode_proof(proof: bytes) -> bytes:
    """Return the PROOF command, which renews a node's authentication on an open connection."""
    return _as_command(_PROOF + proof)


def encode_error(why: str) -> bytes:
    """Return the ERROR command, which gives the reason for closing a connection."""
    reason = why.encode("ascii", "replace")[:REASON_BYTES_MAX]
    return _as_command(_ERROR + bytes((len(reason),)) + reason)


def _as_command(body: bytes) -> bytes:
    assert len(body) <= SHORT_BYTES_MAX
    return bytes((COMMAND, len(body))) + body


def _property(name: bytes, value: bytes) -> bytes:
    return bytes((len(name),)) + name + len(value).to_bytes(4, "big") + value


class ZmtpDecoder:
    """Incremental decoder for one connection. Pass incoming bytes to `receive` as they arrive."""

    __slots__ = (
        "_body",
        "_greeted",
        "_have",
        "_knows",
        "_message_bytes_max",
        "_more",
        "_parts",
        "_types",
        "_unasked_bytes_max",
        "_wanted",
        "answers",
        "identity",
        "proof",
        "ready",
        "refusal",
    )

    def __init__(self, types: frozenset[bytes], message_bytes_max: int) -> None:
        """Create a decoder that accepts a remote socket of one of the given `types`."""
        self.ready = False  #: the remote side has sent READY and can receive messages
        self.identity = b""  #: the remote side's unauthenticated identity; b"": none
        self.proof = b""  #: authenticates a node of this cluster; b"": none
        self.refusal = ""  #: reason from the remote side's ERROR command; "": none
        self.answers = b""  #: pending PONG for the last PING; the caller clears it after sending
        self._types = types
        self._message_bytes_max = self._unasked_bytes_max = message_bytes_max
        self._knows: Callable[[bytes], bool] | None = None
        self._greeted = False
        self._more = False  #: inside a multipart message
        self._parts: list[bytes] = []  #: fragments of an incomplete frame
        self._body: list[bytes] = []  #: fragments of an incomplete long message, without its header
        self._have = self._wanted = 0

    def limit_unknown_senders(self, knows: Callable[[bytes], bool]) -> None:
        """Reject messages larger than `UNKNOWN_SENDER_BYTES_MAX` until the sender is identified.

        `knows` is called with the start of a larger message, before the rest is buffered, and
        returns whether the sender is known.
        """
        self._knows = knows
        self._unasked_bytes_max = min(UNKNOWN_SENDER_BYTES_MAX, self._message_bytes_max)

    @property
    def incomplete_bytes(self) -> int:
        """The full size of the frame that is being received, or 0 between frames."""
        return self._wanted if self._body or self._parts else 0

    def end(self) -> None:
        """Drop the `knows` callback on close, because it refers back to this decoder's owner."""
        self._knows = None

    def receive(self, data: bytes) -> list[bytes]:
        """Consume incoming bytes and return the messages that they complete.

        A multipart message is returned as b"". Raise `ZmtpError` if the connection must be closed.
        """
        messages: list[bytes] = []
        if self._body:
            # A large message arrives in many fragments, which are copied only once, at the end.
            missing = self._wanted - self._have
            if len(data) < missing:
                self._body.append(data)
                self._have += len(data)
                self._coalesce_fragments(self._body)
                return messages
            self._body.append(data[:missing])
            messages.append(b"".join(self._body))
            self._body.clear()
            data = data[missing:]
        elif self._parts:
            self._parts.append(data)
            self._have += len(data)
            if self._have < self._wanted:
                self._coalesce_fragments(self._parts)
                return messages
            data = b"".join(self._parts)
            self._parts.clear()
        place, end = 0, len(data)
        if not self._greeted:
            if end < GREETING_BYTES:
                self._check_signature(data)
                self._buffer_partial(data, 0, GREETING_BYTES)
                return messages
            self._handle_greeting(data)
            place = GREETING_BYTES
        while place < end:
            flags = data[place]
            start = place + (9 if flags & LONG else 2)
            if end < start:
                self._buffer_partial(data, place, start - place)
                break
            size = int.from_bytes(data[place + 1 : start], "big")
            if not self.ready or size > self._unasked_bytes_max or flags > LONG:
                self._check(flags, size)
                if size > self._unasked_bytes_max:
                    seen = start + PREFIX_BYTES
                    if end < seen:
                        self._buffer_partial(data, place, seen - place)
                        break
                    self._require_known_sender(data[start:seen])
            stop = start + size
            if end < stop:
                if flags == LONG and not self._more and end > start:
                    self._body.append(data[start:])
                    self._have, self._wanted = end - start, size
                else:
                    self._buffer_partial(data, place, stop - place)
                break
            body = data[start:stop]
            if flags & COMMAND:
                self._handle_command(body)
            elif flags & MORE:
                self._more = True
            elif self._more:
                self._more = False
                messages.append(b"")
            else:
                messages.append(body)
            place = stop
        return messages

    def _coalesce_fragments(self, pieces: list[bytes]) -> None:
        """Join the buffered fragments of a small message once there are too many of them.

        This bounds the memory that an unknown sender can occupy with tiny fragments.
        """
        if len(pieces) >= FRAGMENTS_MAX and self._wanted <= UNKNOWN_SENDER_BYTES_MAX:
            pieces[:] = [b"".join(pieces)]

    def _buffer_partial(self, data: bytes, place: int, wanted: int) -> None:
        """Buffer the start of a frame until `wanted` bytes of it have arrived."""
        rest = data[place:] if place else data
        self._parts.append(rest)
        self._have, self._wanted = len(rest), wanted

    def _check(self, flags: int, size: int) -> None:
        """Raise `ZmtpError` for a frame that is not allowed."""
        if flags > LONG | COMMAND or (flags & COMMAND and flags & MORE):
            raise ZmtpError(f"invalid frame flags {flags:#x}")
        if flags & COMMAND:
            if size > COMMAND_BYTES_MAX:
                raise ZmtpError(f"command too large: {size} bytes")
        elif not self.ready:
            raise ZmtpError("received a message before READY")
        elif size > self._message_bytes_max:
            raise ZmtpError(f"message too large: {size} bytes")

    def _require_known_sender(self, beginning: bytes) -> None:
        if self._knows is None or not self._knows(beginning):
            raise ZmtpError("oversized message from an unknown sender")
        self._unasked_bytes_max = self._message_bytes_max

    @staticmethod
    def _check_signature(data: bytes) -> None:
        # Check only the first and the tenth byte, because old ZMTP versions use the eight bytes in
        # between as a length.
        if data[:1] != b"\xff"[: len(data)] or data[9:10] not in (b"", b"\x7f"):
            raise ZmtpError("not ZeroMQ: invalid greeting signature")

    def _handle_greeting(self, data: bytes) -> None:
        self._check_signature(data)
        if data[10] < 3:
            raise ZmtpError(f"unsupported ZMTP version {data[10]}; expected 3")
        if data[_MECHANISM].rstrip(b"\0") != b"NULL":
            raise ZmtpError("unsupported security mechanism; expected NULL")
        self._greeted = True

    def _handle_command(self, body: bytes) -> None:
        if not self.ready:
            self._handle_ready(body)
        elif body.startswith(_PING):
            # PINGs only check liveness, so a single PONG is enough for several of them.
            context = body[7 : 7 + CONTEXT_BYTES_MAX]
            self.answers = bytes((COMMAND, 5 + len(context))) + _PONG + context
        elif body.startswith(_PROOF):
            self.proof = body[len(_PROOF) :]
        elif body.startswith(_ERROR):
            self.refusal = body[len(_ERROR) + 1 :].decode("ascii", "replace")
        # PONG needs no handling, because any data proves liveness. Other commands are ignored.

    def _handle_ready(self, body: bytes) -> None:
        if not body.startswith(_READY):
            raise ZmtpError("received another command before READY")
        properties = _properties(body[len(_READY) :])
        if properties.get(b"socket-type") not in self._types:
            raise ZmtpError("incompatible socket type")
        self.identity = properties.get(b"identity", b"")
        self.proof = properties.get(b"proof", b"")
        # ZeroMQ reserves identities that start with a zero byte.
        if len(self.identity) > IDENTITY_BYTES_MAX or self.identity[:1] == b"\0":
            raise ZmtpError("invalid identity: too long or reserved")
        self.ready = True


def _properties(data: bytes) -> dict[bytes, bytes]:
    found: dict[bytes, bytes] = {}
    place = 0
    while place < len(data):
        name_end = place + 1 + data[place]
        start = name_end + 4
        stop = start + int.from_bytes(data[name_end:start], "big")
        if stop > len(data):
            raise ZmtpError("truncated READY properties")
        found[data[place + 1 : name_end].lower()] = data[start:stop]
        place = stop
    return found
