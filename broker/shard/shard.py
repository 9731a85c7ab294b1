"""A shard: one Raft group, and the state machine that applies the entries of its log.

    commands -> inbox -> propose (leader) -> entry -> committed -> ShardMachine.apply -> effects
                  |
                  +-- waits while this node's copy of the topology is older than the
                      one by which a command was routed

The leader is in service when it has applied its own no-op. Before that it makes no proposals and
carries out no effects. Entries applied before the no-op belong to earlier leaders. The clients hear
of the new leader, and tell it what they hold and what they miss.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol, cast

import msgspec

from broker.errors import FormatTooNew
from broker.shard.applied_entry import AppliedEntry
from broker.shard.machine import ShardMachine
from broker.shard.proposals import Inbox
from broker.wire import commands as c
from broker.wire.commands import decode, encode, encode_batch, index_of, offset_of
from broker.wire.effects import Effect
from raftlog.errors import Compacted, ProposalDropped
from raftlog.membership import decode_change
from raftlog.messages import Entry, EntryKind
from raftlog.node import RawNode
from raftlog.progress import ProgressState
from raftlog.ready import ProgressStatus, Status
from raftlog.storage import GroupStorage
from raftlog.store_errors import CorruptRecord, Place

LEVEL_ENTRIES = 64
"""A new replica may take part if it lacks no more entries than this. It need not have all of them,
because more come in all the time."""

BATCHES_KEPT = 16
"""For so many entries the offset table stays open, to read the bodies of their messages."""
BATCH_BYTES_MAX = 2 << 20
"""A larger entry stays open only until the next one is opened."""


_CARRIERS = (
    *(c.ResultPut, c.ChordPart, c.ResultsSeal, c.ResultRecall),
    *(c.CachePut, c.CacheReturn, c.HistorySeal, c.NumbersSeal),
)


class Carrier(Protocol):
    """A command that carried a value. The value itself is not kept in memory."""

    @property
    def value(self) -> bytes: ...


@dataclass(slots=True)
class Replay:
    """The commands applied since the last checkpoint: a restart would apply them again."""

    commands: int = 0
    bytes: int = 0

    def clear(self) -> None:
        """Begin at 0, because a checkpoint now has all of these commands."""
        self.commands = self.bytes = 0

    def add(self, more: Replay) -> None:
        """Add commands again, because the checkpoint that was to have them was given up."""
        self.commands += more.commands
        self.bytes += more.bytes


def has_commands(entry: Entry) -> bool:
    """Return whether an entry is a `Batch`: no change of the members, and not a leader's first."""
    return entry.kind == EntryKind.NORMAL and bool(entry.data)


class Shard:
    """One group's Raft node, state machine and inbox on this node."""

    def __init__(
        self,
        number: int,
        raft: RawNode,
        machine: ShardMachine,
        storage: GroupStorage,
        *,
        entry_bytes_max: int,
        entry_commands_max: int,
    ) -> None:
        self.number = number
        self.raft = raft
        self.machine = machine
        self.storage = storage
        self.inbox = Inbox()
        self.applied = raft.applied
        self.serving_term = 0  #: term of this node's applied no-op; 0: not in service
        self.full = False  #: Raft took no more proposals; try again after the next applied entry
        self.changed_at = 0  #: the last applied entry that changed the membership
        self.receiving = ""  #: the node that is sending a snapshot
        self.pulled_ms = -1_000_000_000  #: when a node last asked for a part of the checkpoint
        self.replay = Replay()
        self.bytes_read = 0
        """Bytes of entries and bodies read because a message's entry was not open."""
        self._entry_bytes_max = entry_bytes_max
        self._entry_commands_max = entry_commands_max
        self._batches: OrderedDict[int, c.Batch] = OrderedDict()
        self._large_batch = 0  #: the index of the large one among them; 0: none

    @property
    def in_service(self) -> bool:
        """Return whether this node leads the shard and has applied its own no-op."""
        return self.serving_term != 0 and self.raft.leads_in(self.serving_term)

    def is_level(self, member: int) -> bool:
        """Return whether a member has nearly all of the log. The rest may be on its way."""
        status = self.raft.status()
        progress = status.progress.get(member)
        return progress is not None and is_level(progress, status)

    def can_propose(self, topology: int) -> bool:
        """Return whether `propose` would do anything. topology: applied index of shard 0."""
        return (
            (self.inbox.urgent or any(map(self.machine.has_ready, self.inbox.low_priority_queues)))
            and not self.full
            and self.inbox.is_due(topology)
            and self.machine.topology_index <= topology
            and self.in_service
        )

    def submit(self, command: c.AnyCommand) -> None:
        """Take a command of the broker itself. It goes before all commands of clients."""
        self.inbox.add_first(encode(command))

    def propose(self, now_ms: int, topology: int, is_open: Callable[[int], bool]) -> None:
        """Turn waiting commands into entries, as many as Raft takes."""
        inbox, bytes_max, commands_max = self.inbox, self._entry_bytes_max, self._entry_commands_max
        while inbox.size and (taken := inbox.take(topology, is_open, bytes_max, commands_max)):
            try:
                self.raft.propose(encode_batch(now_ms, [item.command for item in taken]))
            except ProposalDropped:
                inbox.put_back(taken)
                self.full = True
                return

    def flush(self) -> None:
        """Have the next turn do the low-priority work of this shard.

        That is what nobody waits for. It waits for more of its kind, because many together cost
        less than each alone:

            leader      acknowledgements of messages            share a log entry
                        entries that no majority needs          share a message to their follower
            follower    committed entries                       are applied together
        """
        self.inbox.flush()
        self.raft.flush()

    def retire(self) -> None:
        """Drop the waiting commands: this node leads no more, and clients repeat them."""
        self.serving_term = 0
        self.inbox.clear()

    def apply(self, entry: Entry) -> AppliedEntry:
        """Apply one committed entry."""
        assert entry.index == self.applied + 1, (self.number, entry.index, self.applied)
        self.applied = entry.index
        self.full = False
        if entry.kind == EntryKind.CHANGE:
            self.raft.apply_conf_change(decode_change(entry.data))
            self.changed_at = entry.index
        if not has_commands(entry):
            return self._applied([], [])
        batch = self._keep(entry.index, self._opened(entry), len(entry.data))
        self.replay.commands += batch.count
        self.replay.bytes += len(entry.data)
        commands = self._decoded(entry.index, batch)
        effects = self.machine.apply(entry.index, batch.now_ms, commands)
        return self._applied(commands, effects)

    def _applied(self, commands: list[c.AnyCommand], effects: list[Effect]) -> AppliedEntry:
        return AppliedEntry(
            self.number,
            self.raft.term,
            self.applied,
            commands,
            effects,
            self.in_service,
            self.message,
        )

    def _opened(self, entry: Entry) -> c.Batch:
        try:
            return c.Batch(entry.data)
        except c.BatchError as error:
            raise self._too_new(entry.index, error) from error

    def _decoded(self, index: int, batch: c.Batch) -> list[c.AnyCommand]:
        try:
            return batch.commands()
        except msgspec.DecodeError as error:
            raise self._too_new(index, error) from error

    def _too_new(self, index: int, error: Exception) -> FormatTooNew:
        """Return the error for an entry that this version cannot read.

        The checksum is right, and nodes let only readable entries into a log. So a later version
        wrote the entry.
        """
        return FormatTooNew(
            f"entry {index} of shard {self.number} cannot be read by this version ({error}): run "
            "the version that wrote it, or a later one"
        )

    def restore(self, index: int) -> None:
        """Load the state from the storage's complete checkpoint, which is at `index`."""
        mark = self.storage.checkpoint
        assert mark is not None and mark.index == index, (self.number, index, mark)
        self.machine.restore(b"".join(map(self.storage.chunk, range(mark.chunks))))
        assert self.machine.applied <= index, (self.number, self.machine.applied, index)
        self.applied = index
        self.replay.clear()
        self._batches.clear()

    def message(self, id: int) -> c.Enqueue:
        """Return the command that carried a message. The message must be alive.

        Raise `CorruptRecord` if the command is missing. To skip the message would be to lose it.
        """
        command = self._living(id)
        assert isinstance(command, c.Enqueue), (self.number, id)
        return command

    def time_of(self, id: int) -> int:
        """Return when a command came, in Unix ms: exactly if it has just been applied or read."""
        batch = self._batches.get(index_of(id))
        return self.machine.time_of(id) if batch is None else batch.now_ms

    def stored(self, id: int) -> Carrier:
        """Return the command that carried a result, a cached value, or a part of a chord or of the
        history.

        The value must be alive. Raise `CorruptRecord` if the command is missing.
        """
        command = self._living(id)
        assert isinstance(command, _CARRIERS), (self.number, id)
        # The machine itself keeps numbers.
        assert isinstance(command.value, bytes), (self.number, id)
        return cast(Carrier, command)

    def _living(self, id: int) -> c.AnyCommand:
        data = self.encoded(id)
        if data is None:
            wrong = f"the message still exists, but its body and entry {index_of(id)} are missing"
            raise CorruptRecord("this node's data", Place("messages", self.number, id), wrong)
        return decode(data)

    def encoded(self, id: int) -> bytes | memoryview | None:
        """Return the bytes of a command, from its entry or from the table of bodies.

        None: the command is gone.
        """
        index = index_of(id)
        batch = self._batches.get(index)
        if batch is None:
            try:
                entry = self.storage.entry(index)
            except Compacted:
                body = self.storage.body(id)
                self.bytes_read += len(body or b"")
                return body
            self.bytes_read += len(entry.data)
            batch = self._keep(index, c.Batch(entry.data), len(entry.data))
        return batch.command(offset_of(id))

    def _keep(self, index: int, batch: c.Batch, size: int) -> c.Batch:
        batches = self._batches
        if self._large_batch:
            batches.pop(self._large_batch, None)
        self._large_batch = index if size > BATCH_BYTES_MAX else 0
        batches[index] = batch
        if len(batches) > BATCHES_KEPT:
            batches.popitem(last=False)
        return batch


def is_level(progress: ProgressStatus, status: Status) -> bool:
    """Return whether a member lacks so few entries that they may be on their way.

    A member that receives a snapshot does not count: the few entries of a log may carry a large
    state.
    """
    follows = progress.state is ProgressState.REPLICATE
    return follows and progress.match + LEVEL_ENTRIES >= status.last_index
