"""Storage mutants: checkpoints, retained entries, copied bodies and corruption."""

import pytest

from broker.core.shard import checkpoints
from broker.core.shard.checkpoints import Checkpointer
from broker.core.shard.garbage import Sweeper
from raftlog import record
from raftlog.store import journal as lmdb_journal
from raftlog.store import journal_record
from raftlog.store import opening as lmdb_opening
from raftlog.store import records as lmdb_records
from raftlog.store.group import LmdbGroup
from raftlog.store.journal import Journal
from raftlog.store.store import LmdbStore
from tests.mutants.edit import edit, edit_everywhere
from tests.mutants.judges import CLUSTER, JOURNAL, STORE, TWINS
from tests.mutants.mutant import mutant


@mutant(STORE)
def damaged_suffix_dropped(patch: pytest.MonkeyPatch) -> None:
    """Entries after a flipped bit are treated as never written.

    NATS lost 287,249 acknowledged messages this way (NATS#7549).
    """
    whole = lmdb_opening._verified_tail

    def tolerant(*arguments: object) -> list[object]:
        try:
            return whole(*arguments)  # type: ignore[arg-type, return-value]
        except Exception:  # noqa: BLE001
            return []

    patch.setattr(lmdb_opening, "_verified_tail", tolerant)


@mutant(STORE)
def checksum_not_compared(patch: pytest.MonkeyPatch) -> None:
    """A record's checksum is written but never verified."""
    edit_everywhere(patch, "decode_record", "actual != chain", "False", record, lmdb_records)


@mutant(STORE)
def writes_after_a_failed_sync(patch: pytest.MonkeyPatch) -> None:
    """Writes continue after a failed fsync left the disk state unknown (cockroach#37102)."""
    patch.setattr(LmdbStore, "_raise_if_failed", lambda self: None)


@mutant(JOURNAL)
def transaction_past_the_journal(patch: pytest.MonkeyPatch) -> None:
    """An LMDB transaction omits the journal's records but still supersedes the journal."""
    patch.setattr(Journal, "put", lambda self, txn, records: None)


@mutant(JOURNAL)
def hole_in_the_journal_passed_over(patch: pytest.MonkeyPatch) -> None:
    """A corrupt journal record is treated as the end although intact records follow it."""
    edit_everywhere(
        patch,
        "decode_batches_after",
        "range(at, len(data), PAGE_BYTES)",
        "()",
        journal_record,
        lmdb_journal,
    )


@mutant(JOURNAL)
def turns_of_an_older_journal_come_back(patch: pytest.MonkeyPatch) -> None:
    """Stale journal records that LMDB has already absorbed are replayed after newer writes."""
    edit_everywhere(
        patch,
        "decode_batches_after",
        "(turn.base, turn.number) != (base, len(turns) + 1)",
        "turn.base > base",
        journal_record,
        lmdb_journal,
    )


@mutant(JOURNAL)
def turn_acknowledged_that_was_not_written(patch: pytest.MonkeyPatch) -> None:
    """A short write to the journal is treated as complete."""
    edit(patch, Journal, "sync", "written != len(turn)", "False")


@mutant(JOURNAL)
def entry_read_behind_the_journal(patch: pytest.MonkeyPatch) -> None:
    """An entry that exists only in the journal is looked up in LMDB."""
    edit(patch, LmdbGroup, "entry", "index > self.merged_index", "False")


@mutant(TWINS)
def write_read_before_its_end(patch: pytest.MonkeyPatch) -> None:
    """Readers see another thread's commit before the in-memory state is updated."""
    edit(patch, LmdbStore, "_start_commit", "before = self._before = ", "before = ")


@mutant(CLUSTER)
def sweep_drops_living_bodies(patch: pytest.MonkeyPatch) -> None:
    """The sweeper drops mostly dead entries without copying out their live bodies."""
    edit(patch, Sweeper, "_copy_out", "swept.bodies.extend(copies)", "pass")


@mutant(CLUSTER)
def sweep_drops_living_survivors(patch: pytest.MonkeyPatch) -> None:
    """The sweeper drops copied bodies that are still live on its next pass."""
    edit(patch, Sweeper, "_sweep_survivors", "at == len(living) or living[at] != id", "True")


@mutant(CLUSTER)
def checkpoint_of_a_later_state(patch: pytest.MonkeyPatch) -> None:
    """A checkpoint captures the state at write time instead of at its index."""
    patch.setattr(checkpoints, "CHUNK_BYTES_MAX", 100)
    edit(
        patch,
        Checkpointer,
        "step",
        "bytes(writing.buffer[:CHUNK_BYTES_MAX])",
        "self._shard.machine.snapshot()[writing.number * CHUNK_BYTES_MAX:][:CHUNK_BYTES_MAX]",
    )


@mutant(CLUSTER)
def compaction_beyond_the_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """The log is compacted beyond the state that the checkpoint contains."""
    edit(patch, Checkpointer, "begin", "index = shard.applied", "index = shard.raft.commit")
