"""Checks the fate of a task for every order of the callbacks of the pool, Celery and RaftMQ."""

from itertools import product

import pytest
from celery.worker import state as worker_state

from broker.client import Outcome
from broker.wire.queues import LOST_TASKS
from tests.kombu_transport.worker.run_orders import ENDS, INTERFERENCES, Scenario, every_order

pytestmark = pytest.mark.slow

ACKS = ("early", "late", "late, requeued")
ACK, DROP, REQUEUE, RELEASE = Outcome.ACK, Outcome.DROP, Outcome.REQUEUE, Outcome.RELEASE
UNDISTURBED = {  # the settlement and the stored state, for each of ACKS
    "success": [(ACK, "SUCCESS")] * 3,
    "write stored": [(ACK, "SUCCESS")] * 3,
    "write rejected": [(ACK, "FAILURE")] * 3,
    "write unknown": [(ACK, "FAILURE"), (RELEASE, None), (RELEASE, None)],
    "error": [(ACK, "FAILURE"), (ACK, "FAILURE"), (DROP, "FAILURE")],
    "ignore": [(ACK, None)] * 3,
    "reject": [(DROP, "FAILURE")] * 3,
    "requeue": [(DROP, "FAILURE"), (REQUEUE, None), (REQUEUE, None)],
    "hold": [("hold", None)] * 3,
    "interrupted": [(RELEASE, None)] * 3,
    "revoked at a checkpoint": [(ACK, "REVOKED")] * 3,
    "crash": [(ACK, "FAILURE"), (REQUEUE, None), (REQUEUE, None)],
    "time limit": [(ACK, "FAILURE"), (ACK, "FAILURE"), (REQUEUE, "FAILURE")],
}


@pytest.fixture(autouse=True)
def clean_worker_state():
    yield
    worker_state.reset_state()
    worker_state.revoked.clear()


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
@pytest.mark.parametrize("interference", INTERFERENCES)
@pytest.mark.parametrize("pool", ["prefork", "green"])
def test_task_has_one_fate_in_every_order(monkeypatch, pool, interference):
    fates = set()
    for end, ack in product(ENDS, ACKS):
        for world in every_order(Scenario(end, interference, ack, pool), monkeypatch):
            try:
                fates.add(check(world))
            except AssertionError as error:
                raise AssertionError(f"{world.scenario}: {world.order}\n{error}") from error
    assert fates == {"undisturbed", interference} - {"nothing", "backend outage"}


def check(world):
    """Assert the invariants, and return what decided the task's fate."""
    end, interference, ack, _ = world.scenario
    assert not worker_state.active_requests and not worker_state.reserved_requests
    assert world.runs <= 1
    crashes = sum(world.counters.values())
    if world.is_canceled:
        assert (world.settlements, world.stored, crashes) == ([], ["RETRY"], 0)
        return "cancel"

    [(settlement, stored, has_record)] = world.settlements
    assert stored == world.stored, "a state was stored after the message was settled"
    assert len(set(stored)) <= 1, "a final state was replaced"
    fate = settlement, next(iter(stored), None)
    if interference in ("revoke", "terminate") and not world.runs:
        assert (fate, has_record, crashes) == ((ACK, "REVOKED"), True, 0)
        return interference
    if interference == "withdraw" and not world.runs:
        assert (fate, has_record, crashes) == ((RELEASE, None), False, 0)
        return interference
    expected = UNDISTURBED[end][ACKS.index(ack)]
    assert fate == expected
    assert has_record == ((end, settlement) != ("write unknown", RELEASE))
    assert crashes == ((end, settlement) == ("crash", REQUEUE))
    is_lost = ack == "early" and end in ("crash", "write unknown", "write rejected")
    assert world.kept == ([LOST_TASKS] if is_lost else [])
    return "undisturbed"
