"""Tests of the errors that the transport raises when the cluster is out of space."""

import pickle

from kombu.exceptions import OperationalError

from kombu_transport import errors
from kombu_transport.runtime import retry_policy
from kombu_transport.transport import Transport

TEXT = "node n1 has no room for new messages, because its disk is nearly full"


def test_limits_are_retried_except_storage_full():
    retried = Transport.recoverable_channel_errors
    assert isinstance(errors.refusal("queue 'has no room for new' is full", 506), retried)
    full = errors.refusal(TEXT, 506)
    assert not isinstance(full, retried)
    assert isinstance(full, OperationalError) and isinstance(full, errors.ResourceExhausted)


def test_storage_full_error_survives_pickling():
    copy = pickle.loads(pickle.dumps(errors.refusal(TEXT, 506)))
    assert type(copy) is errors.StorageFull and TEXT in str(copy)


def test_worker_gives_up_waiting_for_space(monkeypatch):
    monkeypatch.setattr(retry_policy, "SPACE_WAIT_S", 0)
    monkeypatch.setattr(retry_policy, "SPACE_RETRY_S", 0)
    wait, error = retry_policy.SpaceWait("a result"), errors.refusal(TEXT, 506)
    assert [wait.pause(error), wait.pause(error)] == [True, False]
