"""The archive of one replica. Every replica maintains an index, but only the leader uses it.

`apply` sees only in-memory results, so a command must not reach the log while its key is archived:

    the key is archived                      a `ResultRecall` is submitted first
    the key is in a proposed block           the command waits until the block is applied
    the command is waiting in the inbox      the next block leaves the key's slot vacant
    the index is incomplete (a restart)      commands and queries wait for the index
"""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, get_args

import msgspec

from broker.core.sessions.operations import ARRAY_16
from broker.core.sessions.service import tag_of
from broker.core.shard.shard import Shard
from broker.services.results.archive import sealing
from broker.services.results.archive.blocks import Blocks
from broker.services.results.archive.index import KeyIndex
from broker.services.results.archive.pages import BlockReader
from broker.services.results.machine import ResultMachine
from broker.services.results.records import IS_NUMBER, ResultRecord, pack
from broker.wire.commands import decode, last_id
from broker.wire.results import ResultCommand, ResultRecall, ResultsSeal
from raftlog.ready import Role

INDEXED_INLINE: Final = 2
"""Maximum number of new archive blocks that a request indexes itself. With more, it waits."""


class _Head(msgspec.Struct, array_like=True, gc=False):
    """The leading fields that all result and chord commands have in common."""

    tag: int
    session: int
    seq: int
    floor: int
    key: bytes


_head = msgspec.msgpack.Decoder(_Head)
_TAGS: Final = frozenset(map(tag_of, get_args(ResultCommand)))


def _is_result_command(command: bytes) -> bool:
    return command[0] < ARRAY_16 and command[1] in _TAGS


class ArchivedResult(NamedTuple):
    block: int
    slot: int
    record: ResultRecord
    value: bytes


class Archiver:
    def __init__(self, shard: Shard, recent: int) -> None:
        """Create the archiver. `recent` is the number of results to keep in memory."""
        self._block_results = min(sealing.BLOCK_RESULTS, recent)
        self._due_at = recent + self._block_results
        self.shard, self._machine = shard, shard.machine[ResultMachine]
        self._blocks: Blocks = self._machine.blocks  #: replaced when a snapshot is installed
        self._index: KeyIndex | None = None  #: created lazily; most shards have no blocks
        self._indexed_id = 0
        self._reader: BlockReader | None = None
        self.blocks_read = 0
        # The remaining attributes are used only on the leader.
        self._builder: sealing.BlockBuilder | None = None
        self._proposed: set[bytes] | None = None  #: keys of the proposed, unapplied block
        self._waiting: list[Callable[[], None]] = []

    def resign(self) -> None:
        """Discard the leader-only state. Clients retry any requests that were waiting."""
        self._builder, self._proposed, self._waiting = None, None, []

    # --- index ----------------------------------------------------------------------------

    @property
    def is_indexed(self) -> bool:
        blocks = self._machine.blocks
        return not blocks.by_id or (blocks is self._blocks and self._indexed_id >= blocks.newest_id)

    def is_ready(self) -> bool:
        """Return whether all blocks are indexed, as `find` requires.

        If only a few blocks are missing from the index, they are indexed now.
        """
        if not self.is_indexed and len(self._unindexed()) <= INDEXED_INLINE:
            self.index_blocks(INDEXED_INLINE)
        return self.is_indexed

    def _unindexed(self) -> list[int]:
        if self._machine.blocks is not self._blocks:
            self._blocks, self._index, self._indexed_id = self._machine.blocks, None, 0
        return self._blocks.ids.between(self._indexed_id + 1, last_id(self.shard.applied)).tolist()

    def index_blocks(self, count_max: int) -> int:
        """Index up to `count_max` new blocks and return how many were indexed."""
        ids = self._unindexed()[:count_max]
        for done, id in enumerate(ids):
            data = self.shard.read_encoded_command(id)
            if data is None and not self.shard.in_service:
                return done  # the block is removed by an entry that is not applied yet
            seal = self._seal_at(id) if data is None else decode(data)
            assert isinstance(seal, ResultsSeal), id
            if self._index is None:
                self._index = KeyIndex()
            self._index.add(id, seal.fingerprints)
            self._indexed_id = id
        return len(ids)

    def tick(self) -> None:
        if self._index is not None and self.is_indexed:
            if not self._machine.blocks.by_id:
                self._index = self._reader = None
            elif len(self._index) > len(self._blocks):
                for id in self._index.blocks() - self._blocks.by_id.keys():
                    self._index.remove(id)
        self.resume()

    def find(self, key: bytes) -> ArchivedResult | None:
        """Return the archived result for a key, or None."""
        blocks = self._machine.blocks.by_id
        if self._index is None or not blocks:
            return None
        for id in self._index.candidates(key):
            if (block := blocks.get(id)) is None:
                continue
            if self._reader is None or self._reader.id != id:
                self._reader = BlockReader(id, self._seal_at(id))
                self.blocks_read += 1
            slot = self._reader.slot_of(key)
            if slot is not None and not block.is_vacant(slot):
                record = self._reader.record(slot)
                if not record.has_expired(self.shard.machine.now_ms):
                    value = b"" if record.flags & IS_NUMBER else self._reader.value(slot)
                    return ArchivedResult(id, slot, record, value)
        return None

    def _seal_at(self, id: int) -> ResultsSeal:
        seal: object = self.shard.read_value_command(id)
        assert isinstance(seal, ResultsSeal), id
        return seal

    # --- commands and queries -------------------------------------------------------------

    def submit(self, session: int, command: bytes, topology: int) -> None:
        """Queue a client's result command for the log, first restoring its key if it is archived.

        The command waits while its key is being archived or the index is incomplete.
        """
        if self._waiting or self._proposed or self._machine.blocks.by_id:
            key = _head.decode(command).key
            if self._waiting or key in (self._proposed or ()) or not self.is_ready():
                self.wait(partial(self.submit, session, command, topology))
                return
            if (found := self.find(key)) is not None:
                record = pack(*found.record)
                self.shard.submit(ResultRecall(found.block, found.slot, key, record, found.value))
        self.shard.inbox.add(session, command, topology)

    def wait(self, then: Callable[[], None]) -> None:
        """Defer a callback until the index is complete and any proposed block is committed."""
        self._waiting.append(then)

    def resume(self) -> None:
        if self._waiting and self.shard.raft.role is not Role.LEADER:
            self.resign()
        elif self._waiting and self.shard.in_service and self._proposed is None and self.is_ready():
            waiting, self._waiting = self._waiting, []
            for then in waiting:
                then()

    # --- sealing --------------------------------------------------------------------------

    @property
    def can_seal(self) -> bool:
        is_due = self._builder is not None or self.backlog >= self._due_at
        return is_due and self._proposed is None and self.shard.in_service

    @property
    def backlog(self) -> int:
        """Number of in-memory results that are eligible for archiving."""
        return self._machine.archivable_count

    def seal_step(self) -> None:
        """Perform one step of building the next block, and propose the block when complete."""
        if self._builder is None:
            self._builder = sealing.BlockBuilder(self.shard, self._block_results)
        elif self._builder.step():
            waiting = (
                each for each in self.shard.inbox.client_commands() if _is_result_command(each)
            )
            self.shard.submit(self._builder.finish({_head.decode(each).key for each in waiting}))
            self._proposed, self._builder = set(self._builder.keys), None

    def note_sealed(self) -> None:
        self._proposed = None
