"""Cache mutants: stale copies, expired leases and lost changes."""

import pytest

from broker.client.cache import reads_writes
from broker.client.cache.coherence import CacheCoherence
from broker.client.cache.copies import CopyTable
from broker.client.cache.leases import DirectoryLeases
from broker.client.cache.ownership import Ownership
from broker.client.cache.reads_writes import CacheReads, CacheWrites
from broker.services.cache.directory import KeyDirectory
from broker.services.cache.machine import CacheMachine
from broker.services.cache.service import CacheService
from broker.services.cache.sharers import Copies
from tests.mutants.edit import edit, edit_everywhere
from tests.mutants.judges import CACHE, COPIES
from tests.mutants.mutant import mutant

# --- directory -------------------------------------------------------------------------------


@mutant(CACHE)
def cache_write_does_not_wait_for_copies(patch: pytest.MonkeyPatch) -> None:
    """A write proceeds before the holders of copies have acknowledged the invalidation."""
    edit(
        patch,
        KeyDirectory,
        "_begin",
        "KeyEvent.WRITE_SHARED if busy.awaits else KeyEvent.WRITE",
        "KeyEvent.WRITE",
    )


@mutant(CACHE)
def cache_silent_session_is_not_waited_for(patch: pytest.MonkeyPatch) -> None:
    """An unresponsive client is treated as dead while it still reads under a valid lease."""
    edit(patch, KeyDirectory, "_invalidate", "sharer.is_live(self._clock.awake_ms)", "sharer.fresh")


@mutant(CACHE)
def cache_copies_of_what_others_write_too(patch: pytest.MonkeyPatch) -> None:
    """When writes are batched, each writer caches its own value as the current one."""
    alone = "not written.done or written.crowded"
    edit_everywhere(patch, "_copy_after_write", alone, "not written.done", reads_writes)


@mutant(CACHE)
def cache_new_leader_writes_at_once(patch: pytest.MonkeyPatch) -> None:
    """A new leader accepts writes immediately, as if no client had a copy."""
    patch.setattr(KeyDirectory, "_await_unclear", lambda self, busy: None)


@mutant(COPIES)
def cache_lease_renewed_without_a_round(patch: pytest.MonkeyPatch) -> None:
    """A leader renews a lease without a quorum check, although it may have been deposed."""
    once = "questions.register(routes.RENEW, routes.RenewQuestion, self._renew"
    edit(patch, CacheService, "register", f"{once})", f"{once}, newest=False)")


@mutant(CACHE)
def cache_lease_counted_from_the_tick_before(patch: pytest.MonkeyPatch) -> None:
    """A lease renewal is timed from the last tick, which may precede the request."""
    edit(patch, KeyDirectory, "renew", "sharer.fresh = True",
         "sharer.expires_ms = self._clock.awake_ms + sharer.ttl_ms * 9 // 10")  # fmt: skip


@mutant(CACHE)
def cache_recall_is_not_waited_for(patch: pytest.MonkeyPatch) -> None:
    """The directory returns its stored value although the key's owner has a newer one."""
    edit(patch, KeyDirectory, "read", "owner in (None, question.session)", "True")


@mutant(CACHE)
def cache_written_over_its_owner(patch: pytest.MonkeyPatch) -> None:
    """A write takes a key from its owner without recalling the owner's changes."""
    edit(patch, KeyDirectory, "_begin", "owner is not None and owner != write.session", "False")


@mutant(CACHE)
def cache_session_is_forgotten_at_its_end(patch: pytest.MonkeyPatch) -> None:
    """The directory forgets an ended session's copies while its client can still read them."""
    edit(patch, KeyDirectory, "handle_session_end", "self._behind[session] = None",
         "self._dismiss(self.sharers[session])")  # fmt: skip


@mutant(CACHE)
def cache_late_return_is_done(patch: pytest.MonkeyPatch) -> None:
    """A write-back is applied although the client lost ownership when its lease expired."""
    right = "not self._rights.is_owner(key, command.session, command.epoch)"
    edit(patch, CacheMachine, "_take_back", right, "False")


@mutant(CACHE)
def cache_repeat_hides_its_writers_copy(patch: pytest.MonkeyPatch) -> None:
    """A late retry of a write erases the record of a copy that the writer has read since."""
    edit(patch, Copies, "take", "len(others) < len(sessions)", "False")


@mutant(CACHE)
def cache_copies_to_be_dropped_are_forgotten(patch: pytest.MonkeyPatch) -> None:
    """A session with too many copies is assumed to drop them as soon as it is asked to."""
    edit(patch, Copies, "record", "sharer.former |= sharer.copies",
         "[self._forget(sharer.session, each) for each in sharer.copies]")  # fmt: skip


@mutant(COPIES)
def cache_owner_is_told_to_keep_what_it_reads(patch: pytest.MonkeyPatch) -> None:
    """An owner may cache what it reads, leaving an untracked copy after it returns the key."""
    edit(patch, KeyDirectory, "_values", "not is_owned", "True")


@mutant(COPIES)
def cache_flush_is_forgotten_with_its_leader(patch: pytest.MonkeyPatch) -> None:
    """An owner that missed a flush renews with the next leader and keeps its keys."""
    edit(patch, KeyDirectory, "renew", "node.lost_keys", "False")


# --- clients ------------------------------------------------------------------------------


@mutant(CACHE)
def cache_renewed_without_dropping_what_is_void(patch: pytest.MonkeyPatch) -> None:
    """An expired lease is renewed without dropping the copies that are no longer tracked."""
    edit(patch, DirectoryLeases, "_extend", "self._copies.apply_invalidation(lease, told)", "pass")


@mutant(COPIES)
def cache_lease_counts_from_its_answer(patch: pytest.MonkeyPatch) -> None:
    """A client times its lease from the renewal response instead of the request."""
    edit(patch, DirectoryLeases, "_extend", "_deadline_after(lease, renewal.sent_ms)",
         "_deadline_after(lease, self._sender.lease_clock())")  # fmt: skip


@mutant(CACHE)
def cache_copies_of_an_earlier_term_are_kept(patch: pytest.MonkeyPatch) -> None:
    """A client adopts a new leader's term but keeps copies that this leader does not track."""
    patch.setattr(CacheCoherence, "leave_term", lambda self, lease: None)


@mutant(COPIES)
def cache_deposed_leader_is_believed(patch: pytest.MonkeyPatch) -> None:
    """A response from an earlier term is accepted under a lease of the current term."""
    edit(patch, CacheReads, "_on_response", "read.term != work.lease.term", "False")


@mutant(COPIES)
def cache_answer_without_a_lease_is_believed(patch: pytest.MonkeyPatch) -> None:
    """A read is accepted without a valid lease, although the leader may have been deposed."""
    edit(
        patch,
        CacheReads,
        "_on_response",
        "not work.lease.is_live(self._sender.lease_clock())",
        "False",
    )


@mutant(CACHE)
def cache_void_answer_is_kept(patch: pytest.MonkeyPatch) -> None:
    """A stale value is cached because its response arrived after the invalidation."""
    edit(patch, CacheReads, "_cache_if_valid", "read.as_of <= work.floor", "False")


@mutant(COPIES)
def cache_answer_of_a_repeated_write_is_kept(patch: pytest.MonkeyPatch) -> None:
    """A client caches the result of a retried write, but the new leader does not track it."""
    edit(patch, CacheWrites, "_finish_write", "outcome.generation == work.lease.generation", "True")


@mutant(CACHE)
def cache_read_before_the_return_is_done(patch: pytest.MonkeyPatch) -> None:
    """A client that is returning a key reads the directory's older value."""
    edit(patch, CacheReads, "_register_read", "table.step(key, CopyEvent.READ) is CopyAction.WAIT",
         "table.step(key, CopyEvent.READ) is None")  # fmt: skip


@mutant(CACHE)
def cache_changed_under_a_dead_lease(patch: pytest.MonkeyPatch) -> None:
    """A client uses an ownership grant that arrived after its lease expired."""
    edit(patch, CopyTable, "own", "not kept.lease.is_live(now)", "False")


@mutant(CACHE)
def cache_flush_drops_what_was_changed(patch: pytest.MonkeyPatch) -> None:
    """An owner discards its changes when it receives a duplicate of an old flush."""
    drop = "table._remove(table.copies[key])"
    edit(
        patch,
        CacheCoherence,
        "_invalidate_key",
        "self._ownership.return_key(table, key, CopyEvent.INVALIDATE)",
        drop,
    )


@mutant(CACHE)
def cache_changes_are_given_back_without_their_values(patch: pytest.MonkeyPatch) -> None:
    """An owner returns a recalled key without its changed value."""
    edit(patch, Ownership, "return_key", "_UNCHANGED if changed is None", "_UNCHANGED if True")
