"""A shard: one Raft group and the state machine that applies its log.

Commands wait in the inbox until the leader proposes them as a log entry. A command is not proposed
until this node's topology is at least as new as the one that was used to route it. Once the entry
is committed, `ShardMachine.apply` applies it and returns its effects.

A leader is *in service* once it has applied the no-op entry that starts its term. Until then it
neither proposes commands nor executes effects, because earlier entries belong to previous leaders.
Clients are notified of the new leader, and report the messages they have in flight and the
responses they are missing.
"""

import io
from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Protocol, cast

import msgspec

from broker.core.shard.applied_entry import AppliedEntry
from broker.core.shard.machine import ShardMachine
from broker.core.shard.proposals import Inbox
from broker.core.shard.rate_clock import RateClock
from broker.errors import FormatTooNew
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
from raftlog.store_errors import CorruptRecord, RecordLocation

CAUGHT_UP_ENTRIES = 64
"""Maximum lag, in entries, at which a new replica counts as caught up.

Zero lag cannot be required, because new entries arrive continuously.
"""

BATCHES_KEPT = 16
"""Number of parsed entries that are cached for reading message bodies."""
BATCH_BYTES_MAX = 2 << 20
"""Size above which a parsed entry is cached only until the next entry is parsed."""


_VALUE_COMMANDS = (
    *(c.ResultPut, c.ChordPart, c.ResultsSeal, c.ResultRecall),
    *(c.CachePut, c.CacheReturn, c.HistorySeal, c.NumbersSeal),
)


class ValueCommand(Protocol):
    """A command that contains a stored value, which the state machine does not keep in memory."""

    @property
    def value(self) -> bytes: ...


@dataclass(slots=True)
class ReplayBacklog:
    """The commands applied since the last checkpoint, which a restart would have to replay."""

    commands: int = 0
    bytes: int = 0

    def clear(self) -> None:
        """Reset the counts because a checkpoint now covers these commands."""
        self.commands = self.bytes = 0

    def add(self, more: ReplayBacklog) -> None:
        """Add back the counts of an abandoned checkpoint."""
        self.commands += more.commands
        self.bytes += more.bytes


def has_commands(entry: Entry) -> bool:
    """Return whether an entry contains a `Batch`, as opposed to a no-op or membership change."""
    return entry.kind == EntryKind.NORMAL and bool(entry.data)


class Shard:
    """The local replica of a shard: its Raft node, state machine and inbox."""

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
        self.rate_clock = RateClock(machine)
        self.applied = raft.applied
        self.serving_term = 0  #: term in which this node is the active leader, or 0
        self.full = False  #: Raft dropped a proposal; retry after the next applied entry
        self.changed_at = 0  #: end of the log when the last membership change was applied
        self.changed_in_term = 0  #: this node's term at that time
        self.receiving = ""  #: name of the node that is sending a snapshot, if any
        self.pulled_ms = -1_000_000_000  #: when a peer last fetched part of the checkpoint
        self.replay = ReplayBacklog()
        self.bytes_read = 0
        """Bytes read from storage for messages whose entry was not in the batch cache."""
        self._entry_bytes_max = entry_bytes_max
        self._entry_commands_max = entry_commands_max
        self._batches: OrderedDict[int, c.Batch] = OrderedDict()
        self._large_batch = 0  #: index of the oversized cached entry, or 0

    @property
    def in_service(self) -> bool:
        """Whether this node is the active leader: elected, and with all earlier entries applied."""
        return self.serving_term != 0 and self.raft.leads_in(self.serving_term)

    def is_caught_up(self, member: int) -> bool:
        """Return whether a member has caught up to within `CAUGHT_UP_ENTRIES` of the leader."""
        status = self.raft.status()
        progress = status.progress.get(member)
        return progress is not None and is_caught_up(progress, status)

    def can_propose(self, topology: int) -> bool:
        """Return whether any command is ready to be proposed.

        `topology` is the metadata shard's applied index on this node.
        """
        return (
            (self.inbox.urgent or any(map(self.machine.has_ready, self.inbox.low_priority_queues)))
            and not self.full
            and self.inbox.is_due(topology)
            and self.machine.topology_index <= topology
            and self.in_service
        )

    def submit(self, command: c.AnyCommand) -> None:
        """Queue an internal broker command ahead of all client commands."""
        self.inbox.add_first(encode(command))

    def propose(
        self, now_ms: int, steady_ms: int, topology: int, is_open: Callable[[int], bool]
    ) -> None:
        """Batch pending commands into entries and propose them until Raft accepts no more.

        `now_ms` is the entries' timestamp, and `steady_ms` the same moment on a monotonic clock.
        """
        inbox, bytes_max, commands_max = self.inbox, self._entry_bytes_max, self._entry_commands_max
        while inbox.size and (taken := inbox.take(topology, is_open, bytes_max, commands_max)):
            commands = [item.command for item in taken]
            if (elapsed := self.rate_clock.measure(now_ms, steady_ms)) is not None:
                commands.insert(0, encode(elapsed))
            try:
                self.raft.propose(encode_batch(now_ms, commands))
            except ProposalDropped:
                inbox.put_back(taken)
                self.full = True
                return
            self.rate_clock.record_entry(elapsed, steady_ms)

    def flush(self) -> None:
        """Release the shard's low-priority work for the next loop iteration.

        No client is waiting for this work, so it is delayed and batched to reduce its cost. A
        leader combines message acknowledgments into one log entry, and sends several entries at
        once to its low-priority followers. A follower applies several committed entries together.
        """
        self.inbox.flush()
        self.raft.flush()

    def leave_service(self) -> None:
        """Stop acting as the leader, and discard the pending commands, which clients will retry."""
        self.serving_term = 0
        self.inbox.clear()

    def apply(self, entry: Entry) -> AppliedEntry:
        """Apply the next committed entry and return its commands and effects."""
        assert entry.index == self.applied + 1, (self.number, entry.index, self.applied)
        self.applied = entry.index
        self.full = False
        if entry.kind == EntryKind.CHANGE:
            self.raft.apply_conf_change(decode_change(entry.data))
            self.changed_at, self.changed_in_term = self.raft.last_index, self.raft.term
        if not has_commands(entry):
            return self._make_applied_entry([], [])
        batch = self._cache_batch(entry.index, self._parse_batch(entry), len(entry.data))
        self.replay.commands += batch.count
        self.replay.bytes += len(entry.data)
        commands = self._decode_commands(entry.index, batch)
        effects = self.machine.apply(entry.index, batch.now_ms, commands)
        return self._make_applied_entry(commands, effects)

    def unapplied_commands(self) -> Iterator[c.AnyCommand]:
        """Yield the commands of the stored entries that have not been applied yet."""
        for index in range(self.applied + 1, self.storage.last_index() + 1):
            if has_commands(entry := self.storage.entry(index)):
                yield from self._decode_commands(index, self._parse_batch(entry))

    def _make_applied_entry(
        self, commands: list[c.AnyCommand], effects: list[Effect]
    ) -> AppliedEntry:
        return AppliedEntry(
            self.number,
            self.raft.term,
            self.applied,
            commands,
            effects,
            self.in_service,
            self.message,
        )

    def _parse_batch(self, entry: Entry) -> c.Batch:
        try:
            return c.Batch(entry.data)
        except c.BatchError as error:
            raise self._too_new(entry.index, error) from error

    def _decode_commands(self, index: int, batch: c.Batch) -> list[c.AnyCommand]:
        try:
            return batch.commands()
        except msgspec.DecodeError as error:
            raise self._too_new(index, error) from error

    def _too_new(self, index: int, error: Exception) -> FormatTooNew:
        """Return the error for an entry that this version cannot decode.

        The checksum is valid and nodes only append entries that they can decode, so a newer version
        must have written it.
        """
        return FormatTooNew(
            f"entry {index} of shard {self.number} cannot be read by this version ({error}): run "
            "the version that wrote it, or a later one"
        )

    def restore(self, index: int) -> None:
        """Restore the state machine from the complete checkpoint, which must be at `index`."""
        mark = self.storage.checkpoint
        assert mark is not None and mark.index == index, (self.number, index, mark)
        state = io.BytesIO()  # unlike `join`, this does not hold all chunks beside their copy
        state.writelines(map(self.storage.chunk, range(mark.chunks)))
        self.machine.restore(state.getvalue())
        assert self.machine.applied <= index, (self.number, self.machine.applied, index)
        self.applied = index
        self.replay.clear()
        self._batches.clear()

    def message(self, id: int, *, cache: bool = True) -> c.Enqueue:
        """Return the `Enqueue` command of a live message.

        Raise `CorruptRecord` if the command is missing, because skipping it would lose the message.
        """
        command = self._read_live_command(id, cache=cache)
        assert isinstance(command, c.Enqueue), (self.number, id)
        return command

    def time_of(self, id: int) -> int:
        """Return a command's Unix timestamp in milliseconds.

        The result is exact if the command's entry is cached, and otherwise up to a second late. An
        early one would make a redelivery's run sort before those of earlier deliveries.
        """
        batch = self._batches.get(index_of(id))
        return self.machine.latest_time_of(id) if batch is None else batch.now_ms

    def read_value_command(self, id: int, *, cache: bool = True) -> ValueCommand:
        """Return the command that holds a live result, cache value, chord part or history block.

        Scans pass `cache=False` to keep what they read out of the store's cache.

        Raise `CorruptRecord` if the command is missing.
        """
        command = self._read_live_command(id, cache=cache)
        assert isinstance(command, _VALUE_COMMANDS), (self.number, id)
        # Numeric values are kept in the state machine and are never read from here.
        assert isinstance(command.value, bytes), (self.number, id)
        return cast(ValueCommand, command)

    def _read_live_command(self, id: int, *, cache: bool = True) -> c.AnyCommand:
        data = self.read_encoded_command(id, cache=cache)
        if data is None:
            wrong = f"the message still exists, but its body and entry {index_of(id)} are missing"
            raise CorruptRecord(
                "this node's data", RecordLocation("messages", self.number, id), wrong
            )
        return decode(data)

    def read_encoded_command(self, id: int, *, cache: bool = True) -> bytes | memoryview | None:
        """Read the encoded command with this ID, or return None if it has been deleted.

        The command comes from its log entry, or from the copy that was made when the entry was
        deleted.
        """
        index = index_of(id)
        batch = self._batches.get(index)
        if batch is None:
            try:
                entry = self.storage.entry(index, cache=cache)
            except Compacted:
                body = self.storage.body(id)
                self.bytes_read += len(body or b"")
                return body
            self.bytes_read += len(entry.data)
            batch = self._cache_batch(index, c.Batch(entry.data), len(entry.data))
        return batch.command(offset_of(id))

    def _cache_batch(self, index: int, batch: c.Batch, size: int) -> c.Batch:
        batches = self._batches
        if self._large_batch:
            batches.pop(self._large_batch, None)
        self._large_batch = index if size > BATCH_BYTES_MAX else 0
        batches[index] = batch
        if len(batches) > BATCHES_KEPT:
            batches.popitem(last=False)
        return batch


def is_caught_up(progress: ProgressStatus, status: Status) -> bool:
    """Return whether a follower is replicating within `CAUGHT_UP_ENTRIES` of the leader.

    A follower that is receiving a snapshot never qualifies, because even a short log can represent
    a large state.
    """
    follows = progress.state is ProgressState.REPLICATE
    return follows and progress.match + CAUGHT_UP_ENTRIES >= status.last_index
