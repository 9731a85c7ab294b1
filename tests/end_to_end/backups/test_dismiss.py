"""Follows the manual after restoring a backup whose chains and chords have finished since."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest
from celery import Celery, chord

from tests.end_to_end.http_calls import done
from tests.end_to_end.operations import audit_log, error_of, run
from tests.end_to_end.storage.disks import restored
from tests.kombu_transport.lifecycle.backends import backend_settings
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import ROOT, Cluster, eventually
from tests.support.long_variants import long_case
from tests.upgrade.earlier import LATEST, check_out

pytestmark = pytest.mark.slow

WAIT_S = 30


def worker(cluster, results, folder, code=ROOT, queue="celery"):
    environment = {"RESULTS": results, "RUNS": str(folder / "runs")}
    environment["PYTHONPATH"] = f"{code}:{Path(__file__).parent}"
    how = {"application": "restored_app", "environment": environment, "cwd": code}
    return Worker(cluster.url, folder, name=queue, queue=queue, pool="threads", **how)


def send_workflows(app):
    """Return a chain, a chord, and a chain whose first step keeps running."""

    def step(label, name="work"):
        app.tasks.pop(name, None)  # other test modules share their tasks with every application
        return app.signature(name, (label,), immutable=True)

    refund = step("refund", "refund")
    steps = (step("pack") | step("ship", "ship")).on_error(refund)
    order = chord(
        [step("charge"), step("check") | step("reserve")],
        step("confirm", "confirm").on_error(refund),
    )
    long = (step("running").set(queue="long") | step("ship", "ship")).on_error(refund)
    return steps.delay(), order.delay(), long.delay()


def runs(folder):
    return sorted(label for (label,) in lines_of(folder / "runs"))


@pytest.mark.parametrize(
    ("backend", "release"), [("redis", LATEST), ("raftmq", None), long_case("raftmq", LATEST)]
)
def test_dismissed_tasks_trigger_nothing(tmp_path, backend, release):
    file = tmp_path / "shop.backup"
    code = ROOT if release is None else check_out(tmp_path / "release", release)
    with ExitStack() as stack:
        redis = None
        if backend == "redis":
            redis = stack.enter_context(backend_settings(backend, "", tmp_path))["result_backend"]
        with Cluster(tmp_path / "old", nodes=1, shards=4) as old:
            old.wait_ready()
            results = redis or old.url
            with Celery(broker=old.url, backend=results, set_as_current=False) as app:
                steps, order, long = send_workflows(app)
                app.send_task("work", ("unfinished",), queue="later")
                with worker(old, results, tmp_path, code, "long") as busy:
                    eventually(lambda: runs(tmp_path) == ["running"], WAIT_S, "the long task")
                    eventually(lambda: "running" in run(old, "task list"), WAIT_S, "its start")
                    run(old, f"backup {file}")
                    busy.kill()
                with worker(old, results, tmp_path, code):
                    assert (steps.get(WAIT_S), order.get(WAIT_S)) == ("ship", "confirm")
        charge, reserve = order.parent.results
        before, parts = runs(tmp_path), [charge.id, reserve.parent.id]
        finished = [steps.parent.id, long.parent.id, *parts]

        new = stack.enter_context(restored(file, tmp_path / "new", 1))
        new.wait_ready()
        stack.enter_context(worker(new, redis or new.url, tmp_path, code, "celery,long,later"))
        listed = json.loads(run(new, "task list --state queued --json"))["tasks"]
        assert set(finished) < {each["task_id"] for each in listed}
        assert "errbacks that will run: refund" in run(new, f"task revoke {parts[0]} --dry-run")
        assert "errbacks" not in run(new, f"task revoke {steps.parent.id} --dry-run")
        assert "parts of the chord of confirm" in error_of(new, f"task dismiss {parts[0]} --yes")
        assert "never run: confirm" in run(new, f"task dismiss {parts[0]} --force --dry-run")
        seen = done(new.nodes[0], "POST", "/tasks/dismiss", {"task_ids": finished, "dry_run": True})
        assert (seen["removed"], seen["successors"]) == (4, {"ship": 2, "work": 1, "confirm": 1})
        report = error_of(new, f"task dismiss {' '.join(finished)} typo --yes")
        assert report.startswith("dismissed 4 waiting messages\n") and "found for typo" in report
        again = done(new.nodes[0], "POST", "/tasks/dismiss", {"task_ids": parts[:1]})
        assert again["incomplete"] and "nothing" in error_of(new, f"task dismiss {parts[0]}")
        assert (again["removed"], again["in_flight"], again["not_found"]) == (0, 0, parts[:1])
        assert "dismiss tasks" in [each["did"] for each in audit_log(new)]

        run(new, "cluster resume")
        eventually(lambda: "unfinished" in runs(tmp_path), WAIT_S, "the unfinished task")
        for queue in map(new.queue, ("celery", "long")):
            assert (queue.ready, queue.checked_out, queue.unfinalized) == (0, 0, 0)
        assert runs(tmp_path) == sorted([*before, "unfinished"])
        with Celery(broker=new.url, backend=redis or new.url, set_as_current=False) as app:
            states = {app.AsyncResult(id).state for id in (steps.id, order.id, *parts)}
        assert states == {"SUCCESS" if redis else "PENDING"}
