"""The trial in docs/guides/migrating.md sends some tasks through RaftMQ, and can be undone.

The application is the guide's code block. Each worker consumes from one broker, so the name of the
worker that ran a task shows which broker carried it.
"""

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.redis_server import redis_is_installed, redis_server
from tests.end_to_end.guides.manual import BLOCK
from tests.end_to_end.guides.migration import GUIDE, RUN_S, left, local, run
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import ROOT, Cluster, eventually
from tests.support.commands import raftmq

SECTION = GUIDE.partition("## Try a few tasks first\n")[2].partition("\n## ")[0]
TASKS = """
from pathlib import Path
from tests.support.celery_app import append

def step(task, label, retry=False):
    if retry and not task.request.retries:
        append(RUNS, f"{label}-attempt", task.request.hostname)
        raise task.retry(countdown=0.1)
    append(RUNS, label, task.request.hostname)
    return label

RUNS = str(Path(__file__).with_name("runs"))
send_receipt = app.task(step, name="shop.send_receipt", bind=True)
charge = app.task(step, name="shop.charge", bind=True)
"""
WORKLOAD = """
assert send_receipt.delay("receipt", retry=True).get(30) == "receipt"
assert charge.delay("charge", retry=True).get(30) == "charge"
steps = charge.si("chain-1") | send_receipt.si("chain-2") | charge.si("chain-3")
assert steps.delay().get(30) == "chain-3"
parts = [charge.si("part-1"), send_receipt.si("part-2")]
assert chord(parts, send_receipt.si("body")).delay().get(30) == "body"
"""
RECEIPTS = ["receipt-attempt", "receipt", "chain-2", "part-2", "body"]
CHARGES = ["charge-attempt", "charge", "chain-1", "chain-3", "part-1"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


class Trial:
    """Deploys the guide's application to a folder, and runs its workers and senders."""

    def __init__(self, cluster: Cluster, redis: str, folder: Path) -> None:
        (block,) = BLOCK.findall(SECTION)
        (url,) = re.findall(r"export CELERY_BROKER_URL='(.+)'", SECTION)
        assert f'NEW_URL = "{url}"' in block
        self._redis, self._raftmq, self._folder = redis, cluster.url, folder
        self._program = local(block, self._raftmq, redis) + TASKS
        (folder / "shop.py").write_text(self._program)

    def go_back(self) -> None:
        """Deploy the change that the guide gives for going back."""
        assert "with an empty `set()`" in SECTION
        program = re.sub(r"(?m)^TRIAL_TASKS = .+", "TRIAL_TASKS = set()", self._program)
        (self._folder / "shop.py").write_text(program)

    def worker(self, name: str) -> Worker:
        environment = {"PYTHONPATH": f"{ROOT}{os.pathsep}{self._folder}"}
        if name == "trial":
            environment["CELERY_BROKER_URL"] = self._raftmq
        return Worker(
            self._redis, self._folder, name=name, application="shop", environment=environment
        )

    def send(self, program: str) -> None:
        imports = "from celery import chord\nfrom shop import charge, send_receipt\n"
        path = f"import sys\nsys.path.append({str(self._folder)!r})\n"
        run("-c", path + imports + program, url=self._redis)

    def take_runs(self, count: int) -> list[tuple[str, str]]:
        """Wait for `count` runs, return their labels and workers, and clear the record."""
        file = self._folder / "runs"
        eventually(lambda: len(lines_of(file)) >= count, RUN_S, f"{count} runs")
        runs = [(label, worker.removesuffix("@test")) for label, worker in lines_of(file)]
        file.unlink()
        return sorted(runs)


@pytest.fixture
def trial(calm_cluster: Cluster, tmp_path: Path) -> Iterator[Trial]:
    if not redis_is_installed():
        pytest.skip("needs redis-server and the package redis")
    with redis_server(tmp_path / "redis", durable=False) as url:
        yield Trial(calm_cluster, url, tmp_path)


def runs_on(**labels: list[str]) -> list[tuple[str, str]]:
    return sorted((label, worker) for worker in labels for label in labels[worker])


def history(cluster: Cluster, folder: Path) -> list[str]:
    """Return the task name of each run that RaftMQ has recorded."""
    done = raftmq("task", "list", "--json", cwd=folder, RAFTMQ_URL=cluster.url)
    assert done.returncode == 0, done.stderr
    return [entry["task"] for entry in json.loads(done.stdout)["tasks"]]


def test_trial_moves_only_the_named_tasks_and_can_be_undone(
    calm_cluster: Cluster, trial: Trial, tmp_path: Path
) -> None:
    with trial.worker("old"), trial.worker("trial"):
        trial.send(WORKLOAD)
        assert trial.take_runs(10) == runs_on(trial=RECEIPTS, old=CHARGES)

    # This chain is still in RaftMQ when the application goes back.
    trial.send('(send_receipt.si("waiting", retry=True) | send_receipt.si("next")).delay()')
    eventually(lambda: left(calm_cluster) == 1, RUN_S, "the chain to wait in RaftMQ")
    trial.go_back()

    with trial.worker("old"), trial.worker("trial"):
        assert trial.take_runs(3) == runs_on(trial=["waiting-attempt"], old=["waiting", "next"])
        trial.send(WORKLOAD)
        assert trial.take_runs(10) == runs_on(old=RECEIPTS + CHARGES)

    assert left(calm_cluster) == 0
    assert history(calm_cluster, tmp_path) == ["shop.send_receipt"] * (len(RECEIPTS) + 1)
