"""Bugs of what is on disk: checkpoints, kept entries, survivors, damage."""

from __future__ import annotations

import pytest

from broker.shard import checkpoints
from broker.shard.checkpoints import Checkpointer
from broker.shard.garbage import Sweeper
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
    """Entries behind a flipped bit are taken for ones that were never written (NATS#7549 lost
    287,249 acknowledged messages so)."""
    whole = lmdb_opening._verified_tail

    def tolerant(*arguments: object) -> list[object]:
        try:
            return whole(*arguments)  # type: ignore[arg-type, return-value]
        except Exception:  # noqa: BLE001
            return []

    patch.setattr(lmdb_opening, "_verified_tail", tolerant)


@mutant(STORE)
def checksum_not_compared(patch: pytest.MonkeyPatch) -> None:
    """A record's sum is written and never asked for."""
    edit_everywhere(patch, "decode_record", "actual != chain", "False", record, lmdb_records)


@mutant(STORE)
def writes_after_a_failed_sync(patch: pytest.MonkeyPatch) -> None:
    """What a failed sync has left unknown is written over, as if nothing were (cockroach#37102)."""
    patch.setattr(LmdbStore, "_refuse_after_failure", lambda self: None)


@mutant(JOURNAL)
def transaction_past_the_journal(patch: pytest.MonkeyPatch) -> None:
    """A transaction of LMDB's leaves out what the journal has, which is past from then on."""
    patch.setattr(Journal, "put", lambda self, txn, records: None)


@mutant(JOURNAL)
def hole_in_the_journal_passed_over(patch: pytest.MonkeyPatch) -> None:
    """A damaged turn is taken for the end, although there are whole ones behind it."""
    edit_everywhere(
        patch,
        "turns_behind",
        "range(at, len(data), PAGE_BYTES)",
        "()",
        journal_record,
        lmdb_journal,
    )


@mutant(JOURNAL)
def turns_of_an_older_journal_come_back(patch: pytest.MonkeyPatch) -> None:
    """What LMDB absorbed long ago follows what it was told since."""
    edit_everywhere(
        patch,
        "turns_behind",
        "(turn.base, turn.number) != (base, len(turns) + 1)",
        "turn.base > base",
        journal_record,
        lmdb_journal,
    )


@mutant(JOURNAL)
def turn_acknowledged_that_was_not_written(patch: pytest.MonkeyPatch) -> None:
    """A short write to the journal is taken for a whole one."""
    edit(patch, Journal, "sync", "written != len(turn)", "False")


@mutant(JOURNAL)
def entry_read_behind_the_journal(patch: pytest.MonkeyPatch) -> None:
    """An entry that the journal alone has is looked for in LMDB."""
    edit(patch, LmdbGroup, "entry", "index > self.absorbed", "False")


@mutant(TWINS)
def write_read_before_its_end(patch: pytest.MonkeyPatch) -> None:
    """Readers see what another thread has committed, while the state in memory is the old one."""
    edit(patch, LmdbStore, "_start_commit", "before = self._before = ", "before = ")


@mutant(CLUSTER)
def sweep_drops_living_bodies(patch: pytest.MonkeyPatch) -> None:
    """Entries of which little is alive are dropped, and what is alive is not copied out."""
    edit(
        patch,
        Sweeper,
        "_copy_out",
        "swept.bodies.append((id, self._trimmer.trim(id, body) if id in removed else body))",
        "pass",
    )


@mutant(CLUSTER)
def sweep_drops_living_survivors(patch: pytest.MonkeyPatch) -> None:
    """What was copied out once is dropped when it is looked at next."""
    edit(patch, Sweeper, "_look_at_survivors", "at == len(living) or living[at] != id", "True")


@mutant(CLUSTER)
def checkpoint_of_a_later_state(patch: pytest.MonkeyPatch) -> None:
    """A checkpoint's state is taken when it is written, not at the index that it names."""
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
    """The log is compacted although no checkpoint stands for what it loses."""
    edit(patch, Checkpointer, "begin", "index = shard.applied", "index = shard.raft.commit")
