"""Reference model of one shard: its committed log and the invariants of its queues.

Each entry is applied to a reference state machine as soon as any node has applied it. That machine
never restores a snapshot. The model tracks every enqueue, delivery and settlement, and checks:

- Conservation: the messages present are exactly those enqueued and not settled.
- A retried publish enqueues only one message.
- A settled message is never delivered again, even to another session or after a snapshot.
- A message is in flight for only one session, which is alive, until it is requeued.
- Started work is not repeated: after the session ends, the next consumer only finalizes the task.
- First deliveries are FIFO for each queue and priority.

Expectations are derived only from commands and effects. The state machine is queried only for its
current contents.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from broker.core.metadata.machine import MetadataMachine
from broker.core.shard.machine import ShardMachine
from broker.services.queues.machine import QueueMachine
from broker.wire.commands import (
    AnyCommand,
    Batch,
    Enqueue,
    Outcome,
    Purge,
    QueueDrop,
    SessionDown,
    Settle,
    command_id,
)
from broker.wire.effects import Deliver, Effect, MessageFetched
from broker.wire.queues import Ending
from raftlog.messages import Entry, EntryKind
from tests.simulation.sessions import SessionModel
from tests.simulation.violation import Violation

COUNT_EVERY = 64
"""Number of entries between full comparisons of the queue contents."""

_REMOVES = (Outcome.ACK, Outcome.DROP, Outcome.ENDED)
_GIVES_BACK = (Outcome.REQUEUE, Outcome.RELEASE)


@dataclass
class ShardModel:
    """Reference model of one shard. `machine` must be empty initially."""

    shard: int
    machine: ShardMachine
    history: list[Entry | None] = field(default_factory=lambda: [None])  #: by log index
    present: dict[int, dict[int, bytes]] = field(default_factory=dict)  #: queue -> id -> payload
    payloads: dict[bytes, int] = field(default_factory=dict)  #: every payload ever enqueued -> id
    settled: dict[int, int] = field(default_factory=dict)  #: id -> index of the settling entry
    priorities: dict[int, int] = field(default_factory=dict)  #: of messages not yet delivered
    holders: dict[int, int] = field(default_factory=dict)  #: id -> session of the last delivery
    #: session -> index of the entry that ended it
    ended: dict[int, int] = field(default_factory=dict)
    _back: dict[int, int] = field(default_factory=dict)
    """Requeued messages that have not been redelivered: id -> index of the requeuing entry."""
    _begun: dict[int, int] = field(default_factory=dict)
    """Messages whose task has started: id -> index of the entry that recorded the start."""
    _start_marks: set[tuple[int, int, int]] = field(default_factory=set)  #: (session, seq, message)
    _on_hold: set[int] = field(default_factory=set)  #: returned by `Hold`, and not yet redelivered
    _newest: dict[tuple[int, int], int] = field(default_factory=dict)
    """(queue, priority) -> ID of the message most recently delivered for the first time."""
    _hash: tuple[int, bytes] = (-1, b"")
    _counted: int = 0
    sessions: SessionModel = field(default_factory=SessionModel)  #: used for shard 0 only

    @property
    def index(self) -> int:
        """Index of the last entry that any node has applied."""
        return len(self.history) - 1

    def record_entry(self, entry: Entry, node: str) -> None:
        """Record an entry that `node` applied and check that it matches the committed history."""
        index = entry.index
        if index <= self.index:
            known = self.history[index]
            if known is not entry and known != entry:
                text = f"entry {index} of shard {self.shard} differs on {node}"
                raise Violation("one history of commits", text)
            return
        if index != self.index + 1:
            text = f"{node} applies {index} of shard {self.shard} after {self.index}"
            raise Violation("one history of commits", text)
        self.history.append(entry)
        if entry.kind == EntryKind.NORMAL and entry.data:
            self._apply_entry(index, Batch(entry.data))

    def state_hash(self) -> bytes:
        """Return the state hash of the reference machine after the whole history."""
        if self._hash[0] != self.index:
            self._hash = (self.index, self.machine.state_hash())
        return self._hash[1]

    # --- applying an entry ----------------------------------------------------------------

    def _apply_entry(self, index: int, batch: Batch) -> None:
        commands = batch.commands()
        effects = self.machine.apply(index, batch.now_ms, commands)
        settles: list[Settle] = []
        for offset, command in enumerate(commands):
            if type(command) is Enqueue:
                self._put(command_id(index, offset), command)
            elif type(command) is Settle:
                settles.append(command)
            elif type(command) is SessionDown:
                self.ended.setdefault(command.session, index)
            elif isinstance(command, Purge | QueueDrop):
                self._record_purge(command)
        self._settle(settles)
        if self.shard == 0:
            sessions = {record.id for record in self.machine[MetadataMachine].registry}
            self.sessions.apply_entry(index, commands, sessions)
        for effect in effects:
            if type(effect) is Deliver or type(effect) is MessageFetched:
                self._check_delivery(effect)
        self._after_entry(commands, effects)
        if index - self._counted >= COUNT_EVERY:
            self.check_contents()

    def _after_entry(self, commands: Sequence[AnyCommand], effects: Sequence[Effect]) -> None:
        """Hook for subclasses that run additional checks after each entry."""

    def _put(self, id: int, command: Enqueue) -> None:
        for queue in command.queues:
            if not self.machine[QueueMachine].view.holds(queue, id):
                continue  # duplicate, late, rejected or misrouted
            first = self.payloads.setdefault(command.payload, id)
            if first != id:
                text = f"{command.payload!r} is message {first} and {id} of shard {self.shard}"
                raise Violation("a retry enqueues once", text)
            self.present.setdefault(queue, {})[id] = command.payload
            self.priorities[id] = command.priority

    def _settle(self, settles: list[Settle]) -> None:
        """Process all settlements in one entry, which may include duplicates of earlier ones."""
        removed: set[tuple[int, int]] = set()
        for command in settles:
            if command.outcome in _REMOVES:
                ids = [id for id in command.ids if self.holders.get(id) == command.session]
                removed.update([(command.queue, id) for id in ids])
            for id in command.ids:
                if self.holders.get(id) == command.session:
                    mark = command.session, command.seq, id
                    if command.outcome in _GIVES_BACK:
                        self._back[id] = self.index
                    elif command.outcome == Outcome.BEGUN and mark not in self._start_marks:
                        self._start_marks.add(mark)  # its duplicate may follow a `Hold`
                        if id not in self._on_hold:  # so may the resend of a lost mark
                            self._begun.setdefault(id, self.index)
        for command in settles:
            present = self.present.get(command.queue, {})
            for id in command.ids:
                if id not in present or self.machine[QueueMachine].view.holds(command.queue, id):
                    continue
                if (command.queue, id) not in removed:
                    text = f"message {id} of queue {command.queue} vanished by {command}"
                    raise Violation("conservation", text)
                del present[id]
                self.settled[id] = self.index

    def _record_purge(self, command: Purge | QueueDrop) -> None:
        left = set(self.machine[QueueMachine].view.messages(command.queue))
        present = self.present.get(command.queue, {})
        for id in [id for id in present if id not in left]:
            del present[id]
            self.settled[id] = self.index

    def _check_delivery(self, effect: Deliver | MessageFetched) -> None:
        id, session = effect.id, effect.session
        # within one entry, delivery may come first
        if self.settled.get(id, self.index) < self.index:
            text = f"message {id} of shard {self.shard} goes to session {session}"
            raise Violation("no delivery after settlement", text)
        if self.ended.get(session, self.index) < self.index:
            text = f"message {id} of shard {self.shard} goes to session {session}, which has ended"
            raise Violation("one session per checkout", text)
        if self._begun.get(id, self.index) < self.index and (
            type(effect) is MessageFetched or effect.ending != Ending.LOST
        ):
            text = f"message {id} of shard {self.shard} goes to session {session} to be done again"
            raise Violation("started work is not repeated", text)
        holder = self.holders.get(id)
        if holder is None:
            self._check_first_delivery(effect.queue, id)
        elif holder != session and holder not in self.ended and id not in self._back:
            text = f"message {id} of shard {self.shard} goes to {session}, {holder} has it"
            raise Violation("one session per checkout", text)
        # Within one entry, a message may be resent to its session and then requeued.
        if holder != session or self._back.get(id) != self.index:
            self._back.pop(id, None)
        self.holders[id] = session
        self._on_hold.discard(id)

    def _check_first_delivery(self, queue: int, id: int) -> None:
        key = (queue, self.priorities.pop(id, 0))
        newest = self._newest.get(key, 0)
        if id < newest:
            text = f"message {id} of queue {queue}, priority {key[1]}, comes after {newest}"
            raise Violation("first come, first served", text)
        self._newest[key] = id

    # --- periodic checks ------------------------------------------------------------------

    def check_contents(self) -> None:
        """Check that each queue contains exactly the unsettled messages and that its counts
        match.
        """
        self._counted = self.index
        self.machine.check()
        for queue in self.machine[QueueMachine].view.queues():
            put = self.present.get(queue, {})
            ready, out, _ = self.machine[QueueMachine].view.counts(queue)
            if ready + out != len(put):
                text = f"{ready} ready and {out} out in queue {queue}, {len(put)} not settled"
                raise Violation("conservation", text)
            there = set(self.machine[QueueMachine].view.messages(queue))
            if there != put.keys():
                text = f"queue {queue} lacks {put.keys() - there}, has also {there - put.keys()}"
                raise Violation("conservation", text)
