"""Tests which rejections of a run leave its claimed retry to the finalizer."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from billiard.exceptions import SoftTimeLimitExceeded, WorkerLostError
from celery.exceptions import Reject
from kombu.exceptions import EncodeError

from kombu_transport.errors import MaybeQueued, NotQueued
from kombu_transport.worker.outcome.late_runs import _HAS_CLAIMED, _escape_if_retry_is_unsent


@pytest.mark.parametrize(
    ("error", "has_claimed", "escapes"),
    [
        (Reject(SoftTimeLimitExceeded()), True, True),
        (Reject(NotQueued("outage")), True, True),
        (Reject(MaybeQueued("outage")), True, True),
        (Reject(NotQueued("outage")), False, False),
        (Reject(NotQueued("outage"), requeue=True), True, False),
        (Reject(EncodeError("an argument")), True, False),
        (Reject("the task's own reason"), True, False),
        (ValueError(), True, False),
    ],
)
def test_only_an_interruption_after_the_claim_escapes(error, has_claimed, escapes):
    context = SimpleNamespace(**{_HAS_CLAIMED: True} if has_claimed else {})
    with pytest.raises(WorkerLostError) if escapes else nullcontext():
        _escape_if_retry_is_unsent(SimpleNamespace(backend=None), context, error)
