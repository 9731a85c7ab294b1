"""Tests the decision against a model, with a fault between any two steps."""

from functools import partial
from types import SimpleNamespace

import pytest

from broker.wire.task_ends import EndState
from kombu_transport.worker.finalizing.evidence import Evidence
from kombu_transport.worker.outcome.decision import decide, has_ended_before_kill
from kombu_transport.worker.outcome.facts import (
    Abilities,
    DecisionCause,
    Facts,
    Origin,
    PlanStep,
    Read,
    Stored,
    TaskOutcome,
)
from tests.kombu_transport.worker.outcome.model import Scenario, final_clusters

BACKENDS = {
    "RaftMQ": Abilities(can_recount=True, names_runs=True),
    "Django or Redis": Abilities(can_recount=True),
    "another database": Abilities(),
    "rpc": Abilities(is_readable=False),
}


def check(scenario: Scenario) -> set[frozenset]:
    """Check every final state, and return the combinations of effects that occur."""
    finals = final_clusters(scenario)
    for cluster in finals:
        done = cluster.done
        assert cluster.state in ("SUCCESS", "FAILURE") or "retry" in done, cluster
        if cluster.state == "SUCCESS":
            assert "successors" in done, cluster
        if not done & {"successors", "retry"}:
            assert {"errbacks", "fail the rest"} <= done, cluster
        if scenario.is_part and scenario.backend.can_recount:
            assert done & {"count", "count loss", "retry"}, cluster
        if "count loss" in done:  # a kept task repairs its chord when its late part ends
            assert done & {"keep", "repair"}, cluster
        if "successors" in done and not (scenario.is_late or scenario.cuts):
            assert (cluster.state, done & {"errbacks", "fail the rest"}) == ("SUCCESS", set())
        if scenario.is_guarded:
            assert len(done & {"successors", "retry", "errbacks"}) == 1, cluster
            assert cluster.state == "SUCCESS" or "successors" not in done, cluster
        if not scenario.cuts:
            assert not cluster.needless_runs, cluster
    return {cluster.done & {"successors", "retry", "errbacks"} for cluster in finals}


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("is_guarded", [False, True], ids=["plain", "guarded"])
@pytest.mark.parametrize("is_late", [False, True], ids=["early", "late"])
@pytest.mark.parametrize(("crashes", "cuts"), [(3, 0), (1, 1)])
def test_no_step_is_skipped_and_no_claim_is_contradicted(
    backend, is_guarded, is_late, crashes, cuts
):
    for is_part in (False, True):
        effects = check(Scenario(BACKENDS[backend], is_guarded, is_late, is_part, crashes, cuts))
        assert {frozenset({each}) for each in ("successors", "retry", "errbacks")} <= effects
        if (is_late or cuts) and not is_guarded:
            assert {"successors", "errbacks"} in effects  # which is why claims exist


def answer(question, answers):
    evidence = SimpleNamespace(**{read.name.lower(): partial(answers.get, read) for read in Read})
    return Evidence.answer(evidence, question)


@pytest.mark.parametrize(
    ("state", "origin", "has_retry_run", "has_ended"),
    [
        ("SUCCESS", Origin.LATER, True, True),
        ("SUCCESS", Origin.LATER, False, True),
        ("STARTED", Origin.OWN_RETRY, False, True),
        ("STARTED", Origin.LATER, True, True),
        ("STARTED", Origin.LATER, False, False),
        ("RETRY", Origin.OWN, True, True),
        ("RETRY", Origin.OWN, False, False),
        ("SUCCESS", Origin.NONE, True, False),
    ],
)
def test_killed_run_does_not_fail_a_task_that_a_later_message_continues(
    state, origin, has_retry_run, has_ended
):
    facts = Facts(DecisionCause.WORKER_LOST, TaskOutcome("FAILURE"), BACKENDS["RaftMQ"])
    stored = Stored(TaskOutcome(state), origin, is_same_call=True)
    answers = {Read.RESULT: stored, Read.HAS_RETRY_RUN: has_retry_run}
    question = has_ended_before_kill(facts, is_final=True, is_retried=False)
    assert answer(question, answers) is has_ended
    assert (PlanStep.STORE not in answer(decide(facts), answers).steps) is has_ended


@pytest.mark.parametrize(
    ("known", "is_repaired"),
    [({}, False), ({"is_failure_stored": True}, True), ({"deliveries": 3}, True)],
)
def test_late_success_repairs_chords_only_after_an_interrupted_finalization(known, is_repaired):
    lost = TaskOutcome("FAILURE", end=EndState.LOST)
    facts = Facts(DecisionCause.WORKER_LOST, lost, BACKENDS["RaftMQ"], has_links=True, deliveries=2)
    answers = {Read.RESULT: Stored(TaskOutcome("SUCCESS"), Origin.OWN)}
    plan = answer(decide(facts._replace(**known)), answers)
    assert (PlanStep.REPAIR_CHORDS in plan.steps) is is_repaired
