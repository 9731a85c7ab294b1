"""A shard's inbox, which fairly schedules the commands that are waiting to be proposed.

The broker's internal commands are proposed first, in order. Sessions are then served round-robin:
each adds a limited share of its commands to the log entry, in order, and moves to the back of the
line. A session thus waits only for its own commands and for one share of every other session,
however large their backlogs are.

A session is skipped while its next command requires a newer topology than this node has applied.
Session 0, which the nodes themselves use, is scheduled like any other.

A client retries an operation until it gets a response. The shard applies the operation once and
caches the response until the client's *floor* passes it. The floor, which every command carries, is
the lowest sequence number that the client is still waiting for.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

import msgspec

SHARE_BYTES: Final = 64 << 10
"""Bytes that a session may add to a log entry before the next session is served."""
COMMAND_BYTES: Final = 256
"""Minimum size that a command counts for in a session's share of a log entry.

Without it, a session with many small commands would get more than its share of processing time.
"""
_INTERNAL: Final = -1


class WaitingCommand(msgspec.Struct, frozen=True, gc=False):
    """An encoded command that is waiting to be proposed."""

    topology: int  #: metadata shard index that this node must have applied first
    session: int
    command: bytes


class _SessionCommands(msgspec.Struct):
    """The pending commands of one session."""

    waiting: deque[WaitingCommand] = msgspec.field(default_factory=deque)
    size: int = 0  #: total size in bytes


@dataclass(slots=True)
class Inbox:
    """The commands that are waiting to be proposed to one shard."""

    size: int = 0  #: total size in bytes
    urgent: bool = False  #: at least one command must not be delayed for batching
    low_priority_queues: dict[int, None] = field(default_factory=dict)
    """Queues with pending acknowledgments that can be delayed for batching.

    They are delayed only while no ready message needs the prefetch capacity that they would free.
    """
    _internal: deque[WaitingCommand] = field(default_factory=deque)
    _by_session: dict[int, _SessionCommands] = field(default_factory=dict)
    _round_robin: deque[int] = field(default_factory=deque)
    """Sessions with pending commands, in round-robin order."""

    def __bool__(self) -> bool:
        """Return whether any command is pending."""
        return bool(self._internal or self._round_robin)

    def size_of(self, session: int) -> int:
        """Return the total size in bytes of a session's pending commands."""
        own = self._by_session.get(session)
        return own.size if own is not None else 0

    def client_commands(self) -> Iterator[bytes]:
        """Yield the pending commands of all sessions, excluding internal commands."""
        return (each.command for own in self._by_session.values() for each in own.waiting)

    def add(
        self, session: int, command: bytes, topology: int, *, low_priority_queue: int | None = None
    ) -> None:
        """Append a command to its session's pending commands.

        For an acknowledgment that can be delayed for batching, pass its queue as
        `low_priority_queue`.
        """
        own = self._by_session.get(session)
        if own is None:
            own = self._by_session[session] = _SessionCommands()
            self._round_robin.append(session)
        own.waiting.append(WaitingCommand(topology, session, command))
        own.size += len(command)
        self.size += len(command)
        if low_priority_queue is None:
            self.urgent = True
        else:
            self.low_priority_queues[low_priority_queue] = None

    def add_first(self, command: bytes, *, low_priority: bool = False) -> None:
        """Add an internal broker command, which is proposed before all client commands.

        With `low_priority`, it is delayed until another command arrives or `flush` is called.
        """
        self._internal.append(WaitingCommand(0, _INTERNAL, command))
        self.size += len(command)
        if not low_priority:
            self.urgent = True

    def flush(self) -> None:
        """End the batching delay by marking all pending commands as urgent."""
        self.urgent = self.size > 0
        self.low_priority_queues.clear()

    def is_due(self, topology: int) -> bool:
        """Return whether a command can be proposed, given the metadata shard's applied index."""
        if self._internal:
            return True
        by_session = self._by_session
        return any(
            by_session[session].waiting[0].topology <= topology for session in self._round_robin
        )

    def take(
        self, topology: int, is_open: Callable[[int], bool], bytes_max: int, commands_max: int
    ) -> list[WaitingCommand]:
        """Remove and return the commands for the next log entry.

        The first command is taken even if it exceeds `bytes_max`. Commands of closed sessions are
        discarded.
        """
        taken: list[WaitingCommand] = []
        size = 0
        while self._internal and len(taken) < commands_max:
            if taken and size + len(self._internal[0].command) > bytes_max:
                break
            taken.append(self._internal.popleft())
            size += len(taken[-1].command)
        turns, by_session, passed_over = self._round_robin, self._by_session, []
        total, full = size, False
        while turns and not full:
            session = turns[0]
            own = by_session[session]
            waiting = own.waiting
            if waiting[0].topology > topology:
                passed_over.append(turns.popleft())
                continue
            if session and not is_open(session):
                self._drop_session(session)
                continue
            share, weight = SHARE_BYTES, 0
            while waiting and waiting[0].topology <= topology and share > 0:
                length = len(waiting[0].command)
                if len(taken) >= commands_max or (taken and total + length > bytes_max):
                    full = True
                    break
                taken.append(waiting.popleft())
                weight += length
                total += length
                share -= length if length > COMMAND_BYTES else COMMAND_BYTES
            own.size -= weight
            size += weight
            if not waiting:
                del by_session[turns.popleft()]
            elif weight:
                turns.rotate(-1)
        turns.extend(passed_over)
        self.size -= size
        self.flush()
        return taken

    def put_back(self, taken: list[WaitingCommand]) -> None:
        """Put commands back at the front of the inbox after Raft rejected their proposal."""
        turns = dict.fromkeys(item.session for item in taken if item.session != _INTERNAL)
        for item in reversed(taken):
            self.size += len(item.command)
            if item.session == _INTERNAL:
                self._internal.appendleft(item)
                continue
            own = self._by_session.setdefault(item.session, _SessionCommands())
            own.waiting.appendleft(item)
            own.size += len(item.command)
        self._round_robin = deque(
            [*turns, *(each for each in self._round_robin if each not in turns)]
        )
        self.flush()

    def clear(self) -> None:
        """Discard all pending commands. Clients will retry them."""
        self.size = 0
        self.urgent = False
        self.low_priority_queues.clear()
        self._internal.clear()
        self._by_session.clear()
        self._round_robin.clear()

    def _drop_session(self, session: int) -> None:
        """Discard the commands of the session at the front of the round-robin order."""
        self._round_robin.popleft()
        self.size -= self._by_session.pop(session).size
