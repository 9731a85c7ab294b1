"""Lock mutants that are detected by comparing the state machine with a reference implementation."""

import pytest

from broker.services.locks import machine as locks
from broker.services.locks import requests
from broker.services.locks.deadlocks import CycleSearch
from broker.services.locks.grants import LockGrants
from broker.services.locks.lock import LockEntry
from broker.services.locks.machine import LockMachine
from broker.services.locks.registry import LockRegistry
from broker.services.locks.timers import LockTimers
from tests.mutants.edit import edit, edit_everywhere
from tests.mutants.judges import LOCK_WALKS
from tests.mutants.mutant import mutant


@mutant(LOCK_WALKS)
def lock_reader_barges(patch: pytest.MonkeyPatch) -> None:
    """A request compatible with the holders skips the queue, which starves writers."""
    free = "lock.queue is None and lock.admits(mode, grants.context.now_ms)"
    barges = "lock.admits(mode, grants.context.now_ms)"
    edit_everywhere(patch, "acquire", free, barges, requests, locks)


@mutant(LOCK_WALKS)
def lock_token_reused_after_a_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """A checkpoint stores the highest token still held, so released tokens are reissued."""
    highest = (
        "max((hold.token for place in grants.registry.domains.values()"
        " for lock in place.locks.values() for hold in lock.holds()), default=0)"
    )
    edit(patch, LockMachine, "state", "grants.last_token", highest)


@mutant(LOCK_WALKS)
def lock_circle_through_a_place_in_the_queue_missed(patch: pytest.MonkeyPatch) -> None:
    """Deadlock detection considers only holders and misses cycles through the wait queue."""
    all_of_them = "[self._mark_finishable(each, todo) for each in queue if each.hold is None]"
    edit(patch, CycleSearch, "_advance", "wait.mode is Mode.EXCLUSIVE", all_of_them)


@mutant(LOCK_WALKS)
def lock_permits_wait_for_all(patch: pytest.MonkeyPatch) -> None:
    """Deadlock detection aborts a wait for a permit that another holder could release."""
    edit(
        patch,
        CycleSearch,
        "_advance",
        "scene.held + scene.before < scene.lock.limit",
        "scene.held + scene.before < 1",
    )


@mutant(LOCK_WALKS)
def lock_permits_wait_for_any(patch: pytest.MonkeyPatch) -> None:
    """Deadlock detection ignores that earlier waiters will take the released permits."""
    edit(
        patch,
        CycleSearch,
        "_advance",
        "scene.held + scene.before < scene.lock.limit",
        "scene.held < scene.lock.limit",
    )


@mutant(LOCK_WALKS)
def lock_owner_with_several_waits_needs_one(patch: pytest.MonkeyPatch) -> None:
    """Deadlock detection treats an owner as unblocked once any one of its waits can end."""
    edit(
        patch,
        CycleSearch,
        "_mark_finishable",
        "not self._owners[owner]",
        "owner not in self.cleared",
    )


@mutant(LOCK_WALKS)
def lock_two_waits_of_an_owner_overlooked(patch: pytest.MonkeyPatch) -> None:
    """Deadlock detection skips an owner that holds nothing but waits for several locks."""
    edit(patch, LockRegistry, "is_awaited", "owner in self._awaited or len(self.waits[owner]) > 1",
         "owner in self._awaited")  # fmt: skip


@mutant(LOCK_WALKS)
def lock_holders_counted_wrong_when_the_queue_moves(patch: pytest.MonkeyPatch) -> None:
    """The new holder of a contended lock is not recorded as blocking the waiters."""
    edit(patch, LockRegistry, "hold", "lock.queue is not None and lock not in self._crowded",
         "lock.queue is not None and lock.held == 1")  # fmt: skip


@mutant(LOCK_WALKS)
def lock_delay_ignored(patch: pytest.MonkeyPatch) -> None:
    """A lock is granted without its delay while the previous holder may still be writing."""
    edit(patch, LockEntry, "admits", "self.free_at_ms > now_ms", "False")


@mutant(LOCK_WALKS)
def lock_delay_shortened_by_another(patch: pytest.MonkeyPatch) -> None:
    """A second lease expiry shortens the lock delay set by the first."""
    edit(patch, LockGrants, "_delay", "free_at_ms > lock.free_at_ms", "True")


@mutant(LOCK_WALKS)
def lock_upgrade_at_the_end_of_the_queue(patch: pytest.MonkeyPatch) -> None:
    """An upgrade is queued behind requests that are waiting for the upgrading owner."""
    edit(patch, LockRegistry, "queue", "wait.hold is not None", "False")


@mutant(LOCK_WALKS)
def lock_expired_though_renewed(patch: pytest.MonkeyPatch) -> None:
    """A lease expiry is applied although the lease was renewed after it was proposed."""
    edit(patch, LockMachine, "_expire", "lease.renewals == command.renewals", "True")


@mutant(LOCK_WALKS)
def lock_wait_survives_its_session(patch: pytest.MonkeyPatch) -> None:
    """A waiter whose session has ended is granted the lock and blocks others."""
    edit(
        patch,
        LockMachine,
        "end_session",
        "self._end_waits(lease, OwnerEvent.END, left)",
        "pass",
    )


@mutant(LOCK_WALKS)
def lock_waits_of_a_lease_get_what_it_leaves(patch: pytest.MonkeyPatch) -> None:
    """An ending lease releases its locks first, so they are granted to its own waiters."""
    edit(
        patch,
        LockMachine,
        "_end_lease",
        "self._end_waits(lease, event, left)",
        "[(grants.leave(h.lock, h.owner, event), grants.advance(h.lock))"
        " for h in list(lease.holds.values())];"
        " self._end_waits(lease, event, left)",
    )


@mutant(LOCK_WALKS)
def lock_next_one_not_told_after_a_wait_ended(patch: pytest.MonkeyPatch) -> None:
    """Readers queued behind a writer keep waiting after the writer cancels."""
    woken, left = "grants.advance(found.lock)", "pass"
    edit_everywhere(patch, "cancel", woken, left, requests, locks)


@mutant(LOCK_WALKS)
def lock_one_reader_let_in(patch: pytest.MonkeyPatch) -> None:
    """Only one of the readers at the head of the queue is granted the lock."""
    edit(
        patch,
        LockGrants,
        "advance",
        "self._grant(wait)",
        "self._grant(wait); break",
    )


@mutant(LOCK_WALKS)
def lock_victim_told_another_circle(patch: pytest.MonkeyPatch) -> None:
    """A deadlock report shows each owner with the token of the owner it waits for."""
    edit(patch, CycleSearch, "_trace_back", "links[at - 1].token", "link.token")


@mutant(LOCK_WALKS)
def lock_early_cancellation_forgotten(patch: pytest.MonkeyPatch) -> None:
    """A request that arrives after its cancellation is queued and never cleaned up."""
    edit_everywhere(patch, "cancel", "ended[0] is LockOutcome.UNKNOWN", "False", requests, locks)


@mutant(LOCK_WALKS)
def lock_wait_ends_late(patch: pytest.MonkeyPatch) -> None:
    """A wait times out after its deadline instead of exactly at it."""
    edit(patch, LockTimers, "watch", "(wait.deadline_ms, wait.lease.session, wait.request, wait)",
         "(wait.deadline_ms + 1, wait.lease.session, wait.request, wait)")  # fmt: skip


@mutant(LOCK_WALKS)
def lock_reentrant_hold_is_given_back_whole(patch: pytest.MonkeyPatch) -> None:
    """The first release frees a reentrant lock that was acquired twice."""
    edit_everywhere(patch, "release", "hold.count > 1", "False", requests, locks)


@mutant(LOCK_WALKS)
def lock_two_uses_at_a_time(patch: pytest.MonkeyPatch) -> None:
    """A semaphore can be acquired as a lock while its permits are held."""
    edit_everywhere(
        patch,
        "acquire",
        "lock.limit != command.limit and (lock.held or lock.queue)",
        "False",
        requests,
        locks,
    )
