"""Commands of sessions at one shard: they wait in turns to be proposed, and each is done only once.

    seq   ... 4  5  6 | 7  8  9  10  11
          forgotten   | floor: the lowest that the client still waits for
          no answer   | done: the same answer again      not done: do it

A client repeats an operation until the operation is answered. The shard does it once and remembers
the answer until the client's floor has passed the operation. Every command carries the floor.

    upkeep     the broker's own, before everything else, in order
    turns      session -> its commands, in order
               +-> first: takes its share of an entry, goes to the end if it has more
               |   ...
               +-- last

So a session waits only for its own commands and for a share of each other session's, however many
those have sent. A session is passed over if its next command needs a newer copy of the topology
than this node has. Session 0, the nodes themselves, takes its turn like any other session.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

SHARE_BYTES: Final = 64 << 10
"""A session's share of an entry, for one turn."""
COMMAND_BYTES: Final = 256
"""The least that a command counts: many small commands cost as much as a few large ones."""
_UPKEEP: Final = -1


class WaitingCommand(NamedTuple):
    """A command that waits in an inbox."""

    topology: int  #: this node must first have applied shard 0 up to this index
    session: int
    command: bytes


@dataclass(slots=True)
class _SessionCommands:
    """The waiting commands of one session."""

    waiting: deque[WaitingCommand] = field(default_factory=deque)
    size: int = 0  #: bytes of these commands


@dataclass(slots=True)
class Inbox:
    """The commands that wait at one shard, and their size."""

    size: int = 0  #: bytes of all waiting commands
    urgent: bool = False  #: some command must not wait to be batched
    low_priority_queues: dict[int, None] = field(default_factory=dict)
    """Queues whose waiting acknowledgements may be batched, as long as no message waits for the
    room that they make."""
    _upkeep: deque[WaitingCommand] = field(default_factory=deque)
    _by_session: dict[int, _SessionCommands] = field(default_factory=dict)
    _turns: deque[int] = field(default_factory=deque)
    """The sessions that have waiting commands, each once, the next one first."""

    def __bool__(self) -> bool:
        """Return whether any command waits."""
        return bool(self._upkeep or self._turns)

    def size_of(self, session: int) -> int:
        """Return the size in bytes of one session's waiting commands."""
        own = self._by_session.get(session)
        return own.size if own is not None else 0

    def of_clients(self) -> Iterator[bytes]:
        """Yield the waiting commands of all sessions."""
        return (each.command for own in self._by_session.values() for each in own.waiting)

    def add(
        self, session: int, command: bytes, topology: int, *, low_priority_queue: int | None = None
    ) -> None:
        """Add a command after all others of its session.

        low_priority_queue: if the command is an acknowledgement that may be batched, the queue of
        its messages.
        """
        own = self._by_session.get(session)
        if own is None:
            own = self._by_session[session] = _SessionCommands()
            self._turns.append(session)
        own.waiting.append(WaitingCommand(topology, session, command))
        own.size += len(command)
        self.size += len(command)
        if low_priority_queue is None:
            self.urgent = True
        else:
            self.low_priority_queues[low_priority_queue] = None

    def add_first(self, command: bytes, *, low_priority: bool = False) -> None:
        """Add a command of the broker itself. It goes before all commands of clients.

        low_priority: it waits for another command, or for `flush`.
        """
        self._upkeep.append(WaitingCommand(0, _UPKEEP, command))
        self.size += len(command)
        if not low_priority:
            self.urgent = True

    def flush(self) -> None:
        """Make all commands urgent, because they have waited long enough to be batched."""
        self.urgent = bool(self)
        self.low_priority_queues.clear()

    def is_due(self, topology: int) -> bool:
        """Return whether a command may be proposed at this applied index of shard 0."""
        if self._upkeep:
            return True
        by_session = self._by_session
        return any(by_session[session].waiting[0].topology <= topology for session in self._turns)

    def take(
        self, topology: int, is_open: Callable[[int], bool], bytes_max: int, commands_max: int
    ) -> list[WaitingCommand]:
        """Take the commands for the next entry. At least one always fits.

        Commands of sessions that have ended are dropped.
        """
        taken: list[WaitingCommand] = []
        size = 0
        while self._upkeep and len(taken) < commands_max:
            if taken and size + len(self._upkeep[0].command) > bytes_max:
                break
            taken.append(self._upkeep.popleft())
            size += len(taken[-1].command)
        turns, by_session, passed_over = self._turns, self._by_session, []
        total, full = size, False
        while turns and not full:
            session = turns[0]
            own = by_session[session]
            waiting = own.waiting
            if waiting[0].topology > topology:
                passed_over.append(turns.popleft())
                continue
            if session and not is_open(session):
                self._forget(session)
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
                share -= max(length, COMMAND_BYTES)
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
        """Put commands back to the front, because they could not be proposed now."""
        turns = dict.fromkeys(item.session for item in taken if item.session != _UPKEEP)
        for item in reversed(taken):
            self.size += len(item.command)
            if item.session == _UPKEEP:
                self._upkeep.appendleft(item)
                continue
            own = self._by_session.setdefault(item.session, _SessionCommands())
            own.waiting.appendleft(item)
            own.size += len(item.command)
        self._turns = deque([*turns, *(each for each in self._turns if each not in turns)])
        self.flush()

    def clear(self) -> None:
        """Forget all commands. Clients repeat them."""
        self.size = 0
        self.urgent = False
        self.low_priority_queues.clear()
        self._upkeep.clear()
        self._by_session.clear()
        self._turns.clear()

    def _forget(self, session: int) -> None:
        """Forget the commands of the session whose turn it is."""
        self._turns.popleft()
        self.size -= self._by_session.pop(session).size
