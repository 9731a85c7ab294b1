"""Lock mutants: grants, fencing tokens, deadlocks and client-side state."""

import pytest

from broker.client.locks.leases import Leases
from broker.client.locks.request_poller import RequestPoller
from broker.client.locks.requests import LockRequests
from broker.services.locks import checkpoint, requests
from broker.services.locks import machine as locks
from broker.services.locks.grants import LockGrants
from broker.services.locks.lock import LockEntry
from broker.services.locks.machine import LockMachine
from tests.mutants.edit import edit, edit_everywhere
from tests.mutants.judges import LOCK_REQUESTS, LOCKS, MACHINES
from tests.mutants.mutant import mutant


@mutant(LOCKS)
def lock_reader_overtakes_a_waiting_writer(patch: pytest.MonkeyPatch) -> None:
    """A request compatible with the holders skips the queue, which starves writers."""
    free = "lock.queue is None and lock.admits(mode, grants.context.now_ms)"
    barges = "lock.admits(mode, grants.context.now_ms)"
    edit_everywhere(patch, "acquire", free, barges, requests, locks)


@mutant(LOCKS)
def lock_tokens_begin_anew_in_a_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """The last token is lost on a restart or snapshot, so tokens follow a clock that may lag."""
    edit(
        patch,
        LockGrants,
        "load",
        "(last_token, registry, deadlocks)",
        "(0, registry, deadlocks)",
    )


@mutant(LOCKS)
def lock_tokens_by_the_clock_alone(patch: pytest.MonkeyPatch) -> None:
    """Two grants in the same entry or millisecond get the same token."""
    token = "max(self.last_token + 1, self.context.now_ms << TOKEN_SHIFT)"
    edit(patch, LockGrants, "_token", token, "self.context.now_ms << TOKEN_SHIFT")


@mutant(LOCKS)
def lock_upgraded_with_the_readers_token(patch: pytest.MonkeyPatch) -> None:
    """An upgrade keeps its token, which may be lower than those of intervening readers."""
    edit(patch, LockGrants, "upgrade", "hold.token = self._token()", "self._token()")


@mutant(LOCKS)
def lock_upgraded_beside_a_reader(patch: pytest.MonkeyPatch) -> None:
    """An upgrade does not wait for the other readers."""
    edit(patch, LockGrants, "is_free", "lock.held == 1", "lock.held >= 1")
    edit_everywhere(patch, "_upgrade_event", "lock.held == 1", "lock.held >= 1", requests)


@mutant(LOCKS)
def lock_one_permit_too_many(patch: pytest.MonkeyPatch) -> None:
    """A semaphore grants one permit more than its limit."""
    edit(patch, LockEntry, "admits", "self.held < self.limit", "self.held <= self.limit")


@mutant(MACHINES)
def lock_renewed_lease_expires_all_the_same(patch: pytest.MonkeyPatch) -> None:
    """A lease expiry is applied although the lease was renewed after it was proposed."""
    edit(patch, LockMachine, "_expire", "lease.renewals == command.renewals", "True")


@mutant(LOCKS)
def lock_given_to_nobody_after_a_release(patch: pytest.MonkeyPatch) -> None:
    """A released lock is not granted to the next waiter until another request arrives."""
    woken, left = "grants.advance(lock)", "grants.registry.forget(lock)"
    edit_everywhere(patch, "release", woken, left, requests, locks)


@mutant(LOCKS)
def lock_freed_with_the_session(patch: pytest.MonkeyPatch) -> None:
    """Locks are freed as soon as their session ends, although its client may still write."""
    whole = "self._end_waits(lease, OwnerEvent.END, left)"
    edit(
        patch,
        LockMachine,
        "end_session",
        whole,
        f"{whole}; left.update(dict.fromkeys(h.lock for h in lease.holds.values()));"
        " [self._grants.leave(h.lock, h.owner, OwnerEvent.CLOSE)"
        " for h in list(lease.holds.values())]",
    )


@mutant(LOCKS)
def lock_waits_of_the_dead_stay(patch: pytest.MonkeyPatch) -> None:
    """A waiter whose session has ended is granted the lock and blocks others."""
    edit(
        patch,
        LockMachine,
        "end_session",
        "self._end_waits(lease, OwnerEvent.END, left)",
        "pass",
    )


@mutant(LOCKS)
def lock_circle_not_looked_for(patch: pytest.MonkeyPatch) -> None:
    """Deadlocks are never detected."""
    edit(patch, LockGrants, "wait", "self.registry.is_awaited(wait.owner)", "False")


@mutant(LOCKS)
def lock_eldest_is_the_victim(patch: pytest.MonkeyPatch) -> None:
    """An older owner is chosen as the deadlock victim, so it may never make progress."""
    edit(
        patch,
        LockGrants,
        "_resolve_deadlocks",
        "self._abort_victim(circle",
        "self._abort_victim(circle[1:] + circle[:1]",
    )


@mutant(LOCKS)
def lock_two_upgrades_wait_for_one_another(patch: pytest.MonkeyPatch) -> None:
    """A second upgrading reader takes the first one's place in the queue."""
    edit_everywhere(patch, "_upgrade_event", "lock.upgrading is not None", "False", requests)


@mutant(LOCKS)
def lock_delay_forgotten_in_the_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """After a restart, a lock that is in its delay never becomes free."""
    edit(patch, LockGrants, "load", "lock.free_at_ms", "False")


@mutant(LOCKS)
def lock_waits_in_another_order_in_the_checkpoint(patch: pytest.MonkeyPatch) -> None:
    """A snapshot orders a lock's waiters by owner instead of by arrival."""
    edit(patch, checkpoint, "_flatten", "lock.waits()",
         "[wait for _, wait in sorted((lock.queue or {}).items())]")  # fmt: skip


@mutant(LOCKS)
def lock_end_of_a_request_forgotten(patch: pytest.MonkeyPatch) -> None:
    """The outcome of a wait is not stored, so a client that missed it cannot query it."""
    edit(patch, LockGrants, "remember", "tenant.ended[request] = ended", "pass")


# --- clients ------------------------------------------------------------------------------


@mutant(LOCK_REQUESTS)
def lock_lease_counts_from_its_answer(patch: pytest.MonkeyPatch) -> None:
    """A client times its lease from the renewal response (a mistake of Redlock and others)."""
    edit(patch, Leases, "_extend", "lease.extend(sent_ms)",
         "lease.extend(self._sender.lease_clock())")  # fmt: skip


@mutant(LOCKS)
def lock_late_grant_is_believed(patch: pytest.MonkeyPatch) -> None:
    """A client accepts a grant that arrived after its lease expired."""
    edit(patch, LockRequests, "_on_granted", "hold.lease.is_live(self.now_ms())", "True")


@mutant(LOCKS)
def lock_news_that_was_lost_is_not_asked_for(patch: pytest.MonkeyPatch) -> None:
    """A client waits forever for a grant notification that was lost with its connection."""
    patch.setattr(RequestPoller, "send_due_polls", lambda self: None)


@mutant(LOCKS)
def lock_given_up_and_left_in_the_queue(patch: pytest.MonkeyPatch) -> None:
    """A request that times out is not canceled and is later granted the lock."""
    edit(patch, LockRequests, "drop", "self._cancel(request)", "self._settle(request)")


@mutant(LOCKS)
def lock_granted_to_who_has_gone(patch: pytest.MonkeyPatch) -> None:
    """A grant that races with a cancellation is never released."""
    patch.setattr(LockRequests, "_roll_back_grant", lambda self, request: None)
