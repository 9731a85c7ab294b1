"""Grace period mutants: sessions expire during a reconnect storm, or dead ones never expire."""

import pytest

from broker.core.sessions.expiry import SessionExpiry
from broker.core.sessions.grace_clock import GraceClock
from broker.core.sessions.handshake import Handshakes
from tests.mutants.edit import edit
from tests.mutants.judges import GRACES
from tests.mutants.mutant import mutant


@mutant(GRACES)
def grace_counts_in_a_crowd(patch: pytest.MonkeyPatch) -> None:
    """The clients of a failed node lose their sessions while they queue up to reconnect."""
    edit(patch, GraceClock, "tick", "self._has_reconnect_storm()", "False")


@mutant(GRACES)
def grace_pauses_without_a_limit(patch: pytest.MonkeyPatch) -> None:
    """A dead worker keeps its tasks for as long as other clients keep reconnecting."""
    edit(patch, SessionExpiry, "_check_grace", "cluster.config.grace_pause_ms_max", "1 << 60")


@mutant(GRACES)
def grace_pauses_for_new_sessions(patch: pytest.MonkeyPatch) -> None:
    """Short-lived publishers are mistaken for a reconnect storm."""
    edit(patch, SessionExpiry, "cancel_grace_period", "not is_new", "True")


@mutant(GRACES)
def resume_repeated_to_a_busy_leader(patch: pytest.MonkeyPatch) -> None:
    """A node resends all pending handshakes three times a second, overloading a slow leader."""
    edit(patch, Handshakes, "retry_requests", "asked.term != term", "True")
