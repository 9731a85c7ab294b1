"""Tests the decision against a model, with a fault between any two steps."""

import pytest

from kombu_transport.worker.outcome.facts import Abilities
from tests.kombu_transport.worker.outcome.model import Scenario, final_clusters

BACKENDS = {
    "RaftMQ": Abilities(can_recount=True, names_runs=True),
    "Django, or Redis since Celery 5.7": Abilities(can_recount=True),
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
            assert done & {"count", "retry"}, cluster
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
        assert is_guarded or {"successors", "errbacks"} in effects  # which is why claims exist
