"""Sample data and assertions for the tests of the task history."""

import random
import string

from broker.wire.task_ends import EndState, RunReport
from broker.wire.tasks import TaskFilter
from tests.broker.services.history.task_cluster import TaskCluster


def word(number: int) -> str:
    """Return a distinct lowercase word for each number, which ID masking leaves unchanged."""
    return "".join(string.ascii_lowercase[int(digit)] for digit in str(number)) + "x"


def ids(asker, **wanted) -> list[str]:
    return [run.task_id for run in asker.tasks.runs(TaskFilter(**wanted))]


def assert_replicas_agree(cluster: TaskCluster) -> None:
    """Check that all replicas have the same state and that it survives a checkpoint."""
    cluster.run(3)
    for shard in cluster.engines["n1"].shards:
        machines = [engine.shards[shard].machine for engine in cluster.engines.values()]
        (state,) = {each.snapshot() for each in machines}
        machines[0].restore(state)
        machines[0].check()
        assert machines[0].snapshot() == state
    assert not cluster.ended


def noise(chance: random.Random, id: str):
    """Return a run that compresses badly, with `keep_arguments=True`."""
    text = chance.randbytes(500).hex()
    return RunReport("shop.pay", id, EndState.SUCCESS, arguments=text, shown_chars=len(text))
