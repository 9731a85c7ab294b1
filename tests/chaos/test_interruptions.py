"""Tests the checker of the interruption run, and runs it briefly."""

from collections import Counter

import pytest

from tests.chaos.combined.invariants import Outcome
from tests.chaos.interruptions import run, violations


@pytest.mark.parametrize(
    ("outcome", "allowed"),
    [(Outcome.CONFIRMED, [1]), (Outcome.UNKNOWN, [0, 1]), (Outcome.REJECTED, [0])],
)
def test_checker_allows_only_the_promised_runs(outcome, allowed):
    assert [n for n in range(3) if not violations([(outcome, ["a"])], Counter(a=n))] == allowed


@pytest.mark.long
@pytest.mark.timeout(600)
def test_interruptions_cause_no_duplicate_or_failure(tmp_path):
    report = run(tmp_path, seconds=90, per_s=10, seed=1)
    assert report.runs["tasks"] and not report.violations
