"""Lease timing mutants: leases expire too early, on the wrong node, or never."""

import pytest

from broker.core.cluster.clock import AwakeClock
from broker.services.locks.leases import LeaseRenewals
from broker.services.locks.service import LockService
from tests.mutants.edit import edit
from tests.mutants.judges import LEASES
from tests.mutants.mutant import mutant


@mutant(LEASES)
def lease_counted_from_the_tick_before(patch: pytest.MonkeyPatch) -> None:
    """A lease renewal is timed from the last tick, which may precede the request."""
    lease = "shard.machine[LockMachine].lease(*key)"
    now = f"led.fresh[key] = True; self._start_timer(led, key, {lease}); del led.fresh[key]"
    edit(patch, LeaseRenewals, "_renew_lease", "led.fresh[key] = True", now)


@mutant(LEASES)
def lease_expires_by_an_older_renewal(patch: pytest.MonkeyPatch) -> None:
    """A lease expires at its original deadline although it has been renewed."""
    edit(patch, LeaseRenewals, "_expire", "known.expires_ms > self._clock.awake_ms", "False")


@mutant(LEASES)
def lease_renewed_without_a_round(patch: pytest.MonkeyPatch) -> None:
    """A leader renews a lease without a quorum check, although it may have been deposed."""
    once = "questions.register(routes.RENEW, routes.LeasesQuestion, self._renew"
    edit(patch, LeaseRenewals, "register", f"{once})", f"{once}, newest=False)")


@mutant(LEASES)
def lease_renewed_after_its_end_was_proposed(patch: pytest.MonkeyPatch) -> None:
    """A leader renews a lease whose expiry it has already proposed."""
    edit(patch, LeaseRenewals, "_renew_lease", "known is not None and known.expiring", "False")


@mutant(LEASES)
def lease_of_an_earlier_leader_expires_at_once(patch: pytest.MonkeyPatch) -> None:
    """A new leader expires all inherited leases because it has not seen them renewed."""
    take = "key = led.waiting.pop()"
    inherit = "_LeaseTimes(locks.lease(*key).renewals, self._clock.awake_ms, self._clock.awake_ms)"
    due = "heappush(led.due, (self._clock.awake_ms, *key))"
    edit(
        patch, LeaseRenewals, "_restart_timers", take, f"{take}; led.known[key] = {inherit}; {due}"
    )


@mutant(LEASES)
def lease_of_an_earlier_leader_never_expires(patch: pytest.MonkeyPatch) -> None:
    """A new leader tracks only the leases that are opened or renewed in its term."""
    edit(patch, LeaseRenewals, "_restart_timers", "min(TAKEN_IN_PER_TICK, len(led.waiting))", "0")


@mutant(LEASES)
def lease_without_its_hundredth(patch: pytest.MonkeyPatch) -> None:
    """The server adds no drift margin to the TTL, so a fast clock expires leases early."""
    counted = "self._clock.awake_ms + lease.ttl_ms"
    edit(patch, LeaseRenewals, "_start_timer", f"{counted} + -(-lease.ttl_ms // 100) + 1", counted)


@mutant(LEASES)
def lease_expires_while_its_leader_stands_still(patch: pytest.MonkeyPatch) -> None:
    """A node that was suspended expires leases before it reads the pending renewals."""
    counted = "gap if gap <= PAUSE_MS else min(gap, cluster.config.tick_ms)"
    edit(patch, AwakeClock, "tick", counted, "gap")


@mutant(LEASES)
def lease_not_renewed_by_an_acquire(patch: pytest.MonkeyPatch) -> None:
    """The server ignores a renewal made by a log entry, although the client relies on it."""
    edit(patch, LeaseRenewals, "_needs_restart", "or known.renewals != lease.renewals", "")


@mutant(LEASES)
def lease_as_in_an_earlier_term(patch: pytest.MonkeyPatch) -> None:
    """A re-elected leader reuses the lease state of its earlier term."""
    edit(patch, LeaseRenewals, "_leases_of", "or led.term != shard.raft.term", "")


@mutant(LEASES)
def lease_judged_by_a_deposed_leader(patch: pytest.MonkeyPatch) -> None:
    """A leader that is deposed between its quorum check and its response confirms a renewal."""
    silent = "[None] * len(question.leases)"
    alive = "view.machine[LockMachine].lease(question.session, each) is not None"
    edit(patch, LeaseRenewals, "_renew", silent, f"[{alive} for each in question.leases]")


@mutant(LEASES)
def lease_closed_leaves_its_place(patch: pytest.MonkeyPatch) -> None:
    """Closed leases occupy the leader's memory until their TTL has passed."""
    edit(patch, LeaseRenewals, "_push_timer", "len(led.due) > 2 * len(led.known) + SPARE", "False")


@mutant(LEASES)
def lock_news_to_nobody(patch: pytest.MonkeyPatch) -> None:
    """A waiter is not notified of a grant until it asks again."""
    edit(patch, LockService, "execute_effect", "self._relay.notify(effect.session, news)", "pass")
