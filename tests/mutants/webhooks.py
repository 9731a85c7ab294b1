"""Mutants of the webhook's decisions."""

import pytest

from broker.core.metadata.webhooks import Webhooks
from broker.health.announcements import WarningTracker
from tests.mutants.edit import edit
from tests.mutants.judges import WEBHOOK_TESTS
from tests.mutants.mutant import mutant


@mutant(WEBHOOK_TESTS)
def missing_report_resolves_warning(patch: pytest.MonkeyPatch) -> None:
    """A warning counts as absent although its node or shard has not reported."""
    edit(patch, WarningTracker, "_count", "seen.rules_out(key)", "key not in seen.warnings")


@mutant(WEBHOOK_TESTS)
def checkpoint_forgets_announced_warnings(patch: pytest.MonkeyPatch) -> None:
    """A leader that has loaded a checkpoint announces the open warnings again."""
    edit(patch, Webhooks, "load", ": each for", ": replace(each, announced=[]) for")


@mutant(WEBHOOK_TESTS)
def late_outcome_discards_next_message(patch: pytest.MonkeyPatch) -> None:
    """The outcome of an earlier message marks the current one as delivered."""
    edit(patch, Webhooks, "_record_outcome", "== record.messages", "> 0")
