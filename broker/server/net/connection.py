"""One TCP connection that uses ZeroMQ's protocol, within the node's own event loop.

    open --READY--> in use --end, silence, rubbish, `close`--> closed (told once)
                      \\--cannot be sent to--> deaf ----^

`send` gives the data to the kernel at once, within the call, because a frame must be on its way
before the turn begins its write. Data that the kernel does not take waits here. If the connection
can no longer send, it may still have much to read. So the node still reads what the other side has
sent.

Who accepts a connection says nothing before the first byte has come: it tells TLS from clear text.

    accepted --0xFF--> clear text
             --0x16--> `on_hello`, which calls `shake` when there is time for a handshake
"""

from __future__ import annotations

import selectors
import socket
import struct
from collections import deque
from collections.abc import Callable

from broker.security.tls import HANDSHAKE, Tls, TlsFault
from broker.server.net.watch import Watch
from broker.wire.zmtp import (
    PING,
    STRANGER_BYTES_MAX,
    Wire,
    ZmtpError,
    framed,
    heading,
    proving,
    refusing,
)

READ = selectors.EVENT_READ
WRITE = selectors.EVENT_WRITE

RECEIVE_BYTES = 256 << 10
STRANGER_RECEIVE_BYTES = 16 << 10
"""The same for a connection whose sender is not known yet."""
LARGE_BYTES = 2 << 20
"""A larger message needs admission. Clients batch small operations into smaller ones."""
RECEIVES_AT_ONCE = 16
"""How often one connection is read before the others get their turn."""
SENT_AT_ONCE = 64
"""Largest number of buffers in one system call."""
JOINED_BYTES_MAX = 64 << 10
"""A longer message is not copied only to join it with its short header."""
ANSWERS_BEHIND = 100
"""If the kernel has not taken so many frames, PINGs are not answered. Either the other side does
not read, or the waiting frames are signs of life enough."""

STALLED_BEATS = 30
"""For so long a client with TLS may say nothing while its machine still acknowledges what is sent.
The thread that would answer waits while the program holds Python's lock for a long calculation. In
clear text, libzmq has a thread of its own for that."""
HANDSHAKE_BEATS = 10
"""For so long the other side may take for a handshake with TLS. After a node's death thousands of
clients begin one at once, and hundreds of them may be in one process."""
ACKNOWLEDGED_MS = 2000
_LAST_ACK = struct.Struct("56xI")
"""tcpi_last_ack_recv in the kernel's `struct tcp_info`: ms since the last acknowledgement."""

_buffer = memoryview(bytearray(RECEIVE_BYTES))
"""All connections share this buffer: it is emptied before the next one reads."""


class Connection:
    """Reads from the moment of its creation.

    The event loop calls `on_messages` and `on_end`.
    """

    __slots__ = (
        "_early_bytes",
        "_first",
        "_is_held",
        "_on_end",
        "_on_hello",
        "_on_messages",
        "_opening",
        "_reading",
        "_socket",
        "_tls",
        "_unsent",
        "_watch",
        "address",
        "closed",
        "deaf",
        "fault",
        "heard",
        "identity",
        "messages",
        "number",
        "on_large",
        "queued",
        "receive_bytes",
        "silent",
        "waiting_bytes",
        "wire",
    )

    def __init__(
        self,
        watch: Watch,
        sock: socket.socket,
        wire: Wire,
        opening: bytes,
        on_messages: Callable[[Connection], None],
        on_end: Callable[[Connection], None],
        *,
        tls: Tls | None = None,
        on_hello: Callable[[Connection], None] | None = None,
    ) -> None:
        """on_messages: called when the connection gets ready, and when `messages` has grown.

        on_end: called when the connection is closed. tls: of the side that connects. on_hello: of
        the side that accepts; called when the other side begins with TLS.
        """
        self.wire = wire
        self.identity = b""
        self.number = sock.fileno()  #: no other open connection has it
        self.messages: deque[bytes] = deque()  #: received and not taken yet
        self.waiting_bytes = 0  #: size of `messages`
        self.queued = False  #: waits for its turn; set by the part that takes the messages
        self.closed = False
        self.deaf = False  #: nothing can be sent to the other side any more
        self.heard = True  #: something has come since the last beat
        self.silent = 0  #: number of beats without a sign of life
        self.address = ""  #: of the other side, if it has connected to this one
        self.receive_bytes = RECEIVE_BYTES  #: limit for the bytes that are read at once
        self.fault: TlsFault | None = None  #: why there is no TLS, if that ended the connection
        self._tls, self._on_hello = tls, on_hello
        self._opening = opening if on_hello is not None else b""  #: not sent yet
        self._early_bytes = 0  #: that came before the other side was ready
        self._first = b""  #: the beginning of a handshake for which there is no time yet
        self._watch, self._socket = watch, sock
        self._on_messages, self._on_end = on_messages, on_end
        self._unsent: deque[memoryview] = deque()
        self._reading = True
        self._is_held = False
        self.on_large: Callable[[Connection, int], None] | None = None
        """Called with the size of a large message while it arrives."""
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._look_for()
        if on_hello is None:
            self._say(opening)
            self._send_handshake()

    def origin(self) -> tuple[str, bool]:
        """Return the address of the other side, and whether the connection uses TLS."""
        if not self.address:
            try:
                self.address = str(self._socket.getpeername()[0])
            except OSError:  # it has gone
                self.address = "?"
        return self.address.removeprefix("::ffff:"), self._tls is not None

    def shake(self, tls: Tls | None) -> bool:
        """Begin the handshake for which the other side has asked. Return False if it has gone.

        None: there is no certificate. The other side then finds clear text, and sees why.
        """
        if self._has_gone():
            self.close()
        if self.closed:
            return False
        opening, self._opening = self._opening, b""
        first, self._first = self._first, b""
        self._tls = tls
        self._say(opening)
        if tls is None:
            self.close()
        else:
            self.resume()
            self._take(first)
        return True

    def _has_gone(self) -> bool:
        """Return whether the other side has not waited for its handshake."""
        try:
            return not self._socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return False
        except OSError:
            return True

    @property
    def sealed(self) -> bool:
        """Return whether the connection uses TLS, and the handshake has ended."""
        return self._tls is not None and self._tls.ready

    @property
    def proof(self) -> bytes:
        """Return by what the other side says that it is a node of this cluster."""
        return self.wire.proof

    def prove(self, proof: bytes) -> None:
        """Say another proof than at the beginning. It is never said in clear text."""
        if self.sealed and not self.closed:
            self._say(proving(proof))

    def refuse(self, why: str) -> None:
        """Close the connection, and tell the other side why."""
        if not self.closed:
            self._say(refusing(why))
            self.messages.clear()
            self.close()

    @property
    def has_more(self) -> bool:
        """Return whether messages wait to be taken, or may wait in the kernel."""
        return bool(self.messages) or not self.closed

    @property
    def backlog(self) -> int:
        """Return the number of frames that the kernel has not taken."""
        return len(self._unsent)

    @property
    def unsent_bytes(self) -> int:
        return sum(map(len, self._unsent))

    def send(self, message: bytes) -> bool:
        """Send a message. Return False if the connection is closed.

        True does not mean that the message arrives.
        """
        if self.closed or self.deaf or not self.wire.ready:
            return False
        if len(message) > JOINED_BYTES_MAX and not self._unsent:
            self._send_long(message)
        else:
            data = framed(message)
            self._send(data if self._tls is None else self._tls.seal(data))
        return not self.deaf

    def beat(self, silent_max: int, stalled_max: int = 0) -> None:
        """Ask for a sign of life, or count that there was none. Call this at each beat.

        Silence is counted in beats, not by a clock: if this node was delayed, it has not listened
        either. A connection that is not ready after so many beats uses another protocol, or sends
        nothing.

        stalled_max: the limit with TLS, while the other machine still acknowledges what is sent.
        """
        if (self.heard and self.wire.ready) or not self._reading:
            self.heard, self.silent = False, 0
            return
        self.silent += 1
        if self._tls is not None and not self._tls.ready:
            silent_max = max(silent_max, HANDSHAKE_BEATS)
        if self.silent >= silent_max and not (self.silent < stalled_max and self._stalls()):
            self.close()
        elif self.wire.ready and not self.deaf:
            self._say(PING)

    def _stalls(self) -> bool:
        """Return whether this is a link with TLS to a machine that is there."""
        if self._tls is None or not self.wire.ready or not hasattr(socket, "TCP_INFO"):
            return False
        try:
            info = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_ACK.size)
            return bool(_LAST_ACK.unpack(info)[0] < ACKNOWLEDGED_MS)
        except (OSError, struct.error):
            return False

    def pause(self) -> None:
        """Stop reading for now, so that TCP makes the other side wait."""
        if self._reading:
            self._reading = False
            self._look_for()

    def resume(self) -> None:
        """Read again."""
        if not self._reading and not self._is_held:
            self._reading = True
            self._look_for()

    def hold(self, is_held: bool) -> None:
        """Stop reading in spite of `resume`, or read again."""
        self._is_held = is_held
        if is_held:
            self.pause()
        elif not self.messages:  # otherwise the port resumes when it has taken them
            self.resume()

    def request_large(self) -> None:
        if self.wire.incomplete_bytes > LARGE_BYTES and self.on_large and not self.closed:
            self.on_large(self, self.wire.incomplete_bytes)

    def close(self) -> None:
        """Close the connection at once. The loop calls `on_end` in its next round.

        Messages that have come can still be taken: the last one may be a goodbye.
        """
        if self.closed:
            return
        self.closed = True
        self._watch.forget(self._socket)
        self._socket.close()
        self._unsent.clear()
        self._watch.loop.call_soon(self._on_end, self)

    def _look_for(self) -> None:
        if not self.closed:
            events = (READ if self._reading else 0) | (WRITE if self._unsent else 0)
            self._watch.set(self._socket, events, self._event)

    def _event(self, events: int) -> None:
        if events & READ and not self.closed:
            self._readable()
        if events & WRITE and self._unsent:
            self._writable()

    def _readable(self) -> None:
        """Read what has come, within a limit: one turn writes all that was read before it."""
        for _ in range(RECEIVES_AT_ONCE):
            wanted = self.receive_bytes
            if not self._reading or self.closed or self._receive() < wanted:
                return

    def _receive(self) -> int:
        """Read once. Return the number of bytes that came."""
        try:
            count = self._socket.recv_into(_buffer, self.receive_bytes)
        except BlockingIOError:
            return 0
        except OSError:
            count = 0
        if not count:
            self.close()
            return 0
        self.heard = True
        return self._take(bytes(_buffer[:count]))

    def _take(self, data: bytes) -> int:
        """Handle bytes that have come. Return their number, or 0 if the connection is closed."""
        count = len(data)
        if self._opening:
            if data[0] == HANDSHAKE:
                self._first = data
                self.pause()
                assert self._on_hello is not None
                self._on_hello(self)
                return 0
            opening, self._opening = self._opening, b""
            self._say(opening)
        wire, was_ready = self.wire, self.wire.ready
        if not was_ready:
            self._early_bytes += count
            if self._early_bytes > STRANGER_BYTES_MAX:
                self.close()
                return 0
        try:
            if self._tls is not None:
                data = self._open(data)
                if not data:
                    return count
            messages = wire.receive(data)
        except ZmtpError:
            self.close()
            return 0
        except TlsFault as fault:
            self.fault = fault
            self._send_handshake()  # it tells the other side what is wrong
            self.close()
            return 0
        if wire.answers:
            if not self.deaf and len(self._unsent) < ANSWERS_BEHIND:
                self._say(wire.answers)
            wire.answers = b""
        if messages:
            self.messages += messages
            self.waiting_bytes += count
            self._on_messages(self)
        elif wire.ready != was_ready:
            self._on_messages(self)
        else:
            self.request_large()
        return count

    def _open(self, data: bytes) -> bytes:
        assert self._tls is not None
        said = self._tls.open(data)
        self._send_handshake()
        return said

    def _send_handshake(self) -> None:
        if self._tls is not None and (data := self._tls.take()):
            self._send(data)

    def _say(self, data: bytes) -> None:
        if self._tls is not None:
            data = self._tls.seal(data)
            if not data:
                return  # it will be sent after the handshake
        self._send(data)

    def _send(self, data: bytes) -> None:
        if self._unsent:
            self._unsent.append(memoryview(data))
            return
        try:
            count = self._socket.send(data)
        except BlockingIOError:
            count = 0
        except OSError:
            self.deaf = True
            return
        if count < len(data):
            self._unsent.append(memoryview(data)[count:])
            self._look_for()

    def _send_long(self, message: bytes) -> None:
        """Send a long message without a copy, if no other data is waiting."""
        head = heading(len(message))
        if self._tls is not None:
            self._send(self._tls.seal(head, message))
            return
        try:
            count = self._socket.sendmsg((head, message))
        except BlockingIOError:
            count = 0
        except OSError:
            self.deaf = True
            return
        if count < len(head):
            self._unsent.append(memoryview(head[count:] + message))
        elif count < len(head) + len(message):
            self._unsent.append(memoryview(message)[count - len(head) :])
        else:
            return
        self._look_for()

    def _writable(self) -> None:
        unsent = self._unsent
        try:
            count = self._socket.sendmsg(list(unsent)[:SENT_AT_ONCE])
        except BlockingIOError:
            return
        except OSError:
            self.deaf = True
            unsent.clear()
            self._look_for()
            return
        while unsent and count >= len(unsent[0]):
            count -= len(unsent.popleft())
        if unsent:
            unsent[0] = unsent[0][count:]
        else:
            self._look_for()
