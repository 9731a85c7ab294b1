"""Seeded random walks that combine unique tasks with every other queue feature."""

import pytest

from broker.services.queues.unique import unique_queue
from tests.broker.services.queues.unique.harness import QUEUE
from tests.broker.services.queues.unique.walk import Walk
from tests.support.long_variants import long_cases

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("first_seed", [0, *long_cases(range(20, 1000, 20))])
def test_every_call_runs_or_is_merged_or_finalized(
    first_seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unique_queue, "CALLS_PER_COPY_MAX", 5)
    for seed in range(first_seed, first_seed + 20):
        print("seed", seed)
        walk = Walk(seed)
        for _ in range(80):
            walk.step()
        walk.drain()
        for id in walk.calls:
            chain = [id]
            while chain[-1] in walk.winners:
                assert walk.winners[chain[-1]] not in chain
                chain.append(walk.winners[chain[-1]])
            assert chain[-1] in walk.finished
        assert not isinstance(walk.queue.queues._state.queues[QUEUE], unique_queue.UniqueQueue)
