"""Bugs of the grace: it runs out for a client that waits its turn, or never for a dead one."""

from __future__ import annotations

import pytest

from broker.sessions.expiry import Expiry
from broker.sessions.grace_clock import GraceClock
from broker.sessions.handshake import Handshakes
from tests.mutants.edit import edit
from tests.mutants.judges import GRACES
from tests.mutants.mutant import mutant


@mutant(GRACES)
def grace_counts_in_a_crowd(patch: pytest.MonkeyPatch) -> None:
    """The clients of a dead node lose their sessions while they wait behind one another."""
    edit(patch, GraceClock, "tick", "self._has_crowd()", "False")


@mutant(GRACES)
def grace_pauses_without_a_limit(patch: pytest.MonkeyPatch) -> None:
    """A dead worker keeps its tasks for as long as other clients lose their links and come back."""
    edit(patch, Expiry, "_is_over", "cluster.config.grace_pause_ms_max", "1 << 60")


@mutant(GRACES)
def grace_pauses_for_new_sessions(patch: pytest.MonkeyPatch) -> None:
    """Programs that publish once and end count as a crowd."""
    edit(patch, Expiry, "forget", "not is_new", "True")


@mutant(GRACES)
def resume_repeated_to_a_busy_leader(patch: pytest.MonkeyPatch) -> None:
    """A node repeats all waiting requests three times a second: a slow leader gets slower."""
    edit(patch, Handshakes, "ask_again", "asked.term != term", "True")
