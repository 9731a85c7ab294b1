"""Tests of resumable tasks on real workers."""

import json
import os
import re
import signal
import time
import uuid
from contextlib import contextmanager
from pathlib import Path

import pytest
from billiard.exceptions import TimeLimitExceeded, WorkerLostError
from celery import Celery, chord
from celery.exceptions import TaskRevokedError

from broker.errors import InvalidArgument
from broker.tasks.workflow.status import read_status
from broker.wire.running_tasks import hung_runs
from broker.wire.task_ends import PROGRESS_KEY
from raftmq import Client, TaskFilter, erase_runs, task_state
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq
from tests.support.long_variants import long_cases

pytestmark = pytest.mark.slow

SOON_S = 60


class Job:
    """One task ID, with the means to send, steer and observe it."""

    def __init__(self, cluster, client, app, folder, queue):
        self.cluster, self.client, self.app, self.folder = cluster, client, app, folder
        self.id = str(uuid.uuid4())
        self.queue, self.path = queue or self.id, folder / "items"

    def plan(self, actions):
        for item, action in actions.items():
            Path(f"{self.path}.{item}").write_text(action)

    def send(self, actions, count=4, *args, task="export", **options):
        self.plan(actions)
        args = (str(self.path), count, *args)
        return self.app.send_task(task, args, task_id=self.id, queue=self.queue, **options)

    def fail(self, item=2, **options):
        before = self.history().count("failure")
        self.send({item: "fail"}, **options)
        soon(lambda: self.history().count("failure") > before, "the failure")

    def wait_at(self, item):
        soon(lambda: Path(f"{self.path}.{item}").read_text() == "waiting", f"item {item}")

    def proceed(self, item):
        Path(f"{self.path}.{item}").unlink()

    def finish(self, id=None):
        """Wait for the success, and return the items of all runs."""
        soon(lambda: "success" in self.history(id), "the success")
        return self.items()

    def items(self):
        return [int(line[0]) for line in lines_of(self.path)]

    def history(self, id=None):
        return [run.state for run in self.client.tasks.runs(TaskFilter(task_id=id or self.id))][
            ::-1
        ]

    def stored(self):
        data = self.client.results.get(PROGRESS_KEY + self.id)
        return data and json.loads(json.loads(data)["value"])

    def command(self, *words):
        done = raftmq(*words, "--url", self.cluster.url, cwd=self.folder)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def hung_run(self):
        reports = (each["info"] for each in self.client.inspect("sessions"))
        runs = (run for each in reports for run in hung_runs(each or {}))
        return next((run for run in runs if run.task_id == self.id), None)

    def worker(self, url=None, **options):
        return running(url or self.cluster.url, self.folder, self.queue, **options)

    def deploy(self, worker, item):
        """Stop a worker while the task is at an item."""
        self.wait_at(item)
        worker.process.terminate()
        soon(lambda: "Warm shutdown" in worker.log(), "the shutdown")
        self.proceed(item)
        assert worker.process.wait(SOON_S) == 0


def soon(condition, what):
    return eventually(condition, SOON_S, what)


@contextmanager
def running(url, folder, queue, pool="prefork", prefetch=1, settings=(), arguments=(), **transport):
    with Worker(
        url,
        folder,
        name=uuid.uuid4().hex[:8],
        pool=pool,
        queue=queue,
        application="tests.kombu_transport.app.resumable_app",
        configuration={
            "broker_transport_options": {"session_grace": 2, **transport},
            **dict(settings),
        },
        arguments=(
            "--without-gossip",
            "--without-heartbeat",
            f"--prefetch-multiplier={prefetch}",
            *arguments,
        ),
    ) as worker:
        yield worker
        worker.kill()


@contextmanager
def job_on(cluster, folder, queue=""):
    url = cluster.url
    with Client(url) as client, Celery(broker=url, backend=url, set_as_current=False) as app:
        yield Job(cluster, client, app, folder, queue)


@pytest.fixture(scope="module")
def shared_worker(single, tmp_path_factory):
    folder = tmp_path_factory.mktemp("worker")
    with running(single.url, folder, "shared,second", crash_limit=2, hung_task_after=0.5) as worker:
        worker.wait_ready()
        yield


@pytest.fixture
def job(single, shared_worker, tmp_path):
    with job_on(single, tmp_path, "shared") as job:
        yield job


@pytest.fixture
def unserved(single, tmp_path):
    """A job whose queue has no worker yet."""
    with job_on(single, tmp_path) as job:
        yield job


# --- resuming ---


@pytest.mark.parametrize("action", ["retry", "autoretry", "hold"])
def test_task_resumes_after_retry_or_hold_and_success_deletes_checkpoint(job, action):
    job.send({1: action, 3: action})
    assert job.finish() == [0, 1, 1, 2, 3, 3]
    soon(lambda: job.stored() is None, "the deletion")


def test_retry_can_start_over_and_later_retries_resume(job):
    job.send({2: "start over", 3: "retry"})
    assert job.finish() == [0, 1, 2, 0, 1, 2, 3, 3]


def test_retry_with_other_arguments_fails_and_is_not_sent(job):
    job.send({2: "other arguments"})
    soon(lambda: job.history() == ["failure"], "the failure")
    assert isinstance(job.app.AsyncResult(job.id).get(SOON_S, propagate=False), InvalidArgument)
    assert (job.items(), job.stored()) == ([0, 1, 2], 2)


@pytest.mark.parametrize("action", ["replace", "resend"])
def test_other_call_with_the_same_id_starts_over(job, action):
    job.send({1: "retry", 2: action})
    assert job.finish() == [0, 1, 1, 2, 0, 1, 2]


def test_moved_retry_still_starts_over(job):
    job.send({1: "wait", 2: "start over"})
    job.wait_at(1)
    job.client.pause_queue(job.queue)
    job.proceed(1)
    (message,) = soon(lambda: job.client.browse(job.queue).messages, "the retry")
    job.client.move_messages(job.queue, [message.id], "", job.queue)
    job.client.resume_queue(job.queue)
    assert job.finish() == [0, 1, 2, 0, 1, 2, 3]


def test_retry_that_starts_over_leaves_no_position_for_an_operators_retry(job):
    job.send({1: "wait", 2: "start over"})
    job.wait_at(1)
    assert job.stored() == 1
    job.client.pause_queue(job.queue)
    job.proceed(1)
    soon(lambda: job.stored() is None, "the checkpoint to be deleted")
    job.client.resume_queue(job.queue)
    assert job.finish() == [0, 1, 2, 0, 1, 2, 3]


def test_redriven_task_resumes(job):
    job.fail()
    job.plan({2: "retry"})  # before the redriven run has a checkpoint of its own
    job.command("queue", "redrive", "celery.failed", "--id", job.id, "--yes")
    assert job.finish() == [0, 1, 2, 2, 2, 3]


@pytest.mark.parametrize("selector", [(), ("--force",), ("--yes", "--task-id")])
@pytest.mark.parametrize(("flags", "rest"), [((), [2, 3]), (("--start-over",), [0, 1, 2, 3])])
def test_task_retry_resumes_or_starts_over(job, selector, flags, rest):
    job.fail()
    sent = json.loads(job.command("task", "retry", *selector, job.id, *flags, "--json"))
    assert job.finish(sent.get("task_id") or sent["tasks"][0]["new_id"]) == [0, 1, 2, *rest]
    assert job.stored() == (2 if flags else None)


def test_reused_task_id_starts_from_beginning(job):
    job.fail()
    job.client.pause_queue(job.queue)
    job.send({0: "retry"})
    progress = task_state(job.app, job.id).progress
    job.client.resume_queue(job.queue)
    assert progress is None
    assert job.finish() == [0, 1, 2, 0, 0, 1, 2, 3]


def test_moved_call_does_not_resume_other_call_with_same_id(job):
    job.fail()
    job.queue = "elsewhere"
    job.send({}, 3)
    (message,) = job.client.browse("elsewhere").messages
    job.client.move_messages("elsewhere", [message.id], "", "shared")
    assert job.finish() == [0, 1, 2, 0, 1, 2]


def test_workflow_status_has_progress_of_running_task(job):
    job.send({2: "wait"})
    job.wait_at(2)

    def progress():
        return [(each.done, each.total) for each in read_status(job.client, job.id).running]

    soon(lambda: progress() == [(2, 4)], "the checkpoint")
    job.proceed(2)
    job.finish()


def test_crashes_with_progress_do_not_reach_crash_limit(job):
    job.send({1: "crash", 2: "crash", 3: "crash"})
    assert job.finish() == [0, 1, 1, 2, 2, 3, 3]


def test_singleton_task_resumes_after_waiting_for_its_lock(job):
    job.send({1: "wait", 2: "hold"}, task="alone")
    job.wait_at(1)
    job.client.pause_queue(job.queue)
    job.proceed(1)
    with job.client.lock("k", domain="alone"):
        job.client.resume_queue(job.queue)
        soon(lambda: job.history().count("ignored") > 1, "attempts to get the lock")
    assert job.finish() == [0, 1, 2, 2, 3]


def test_crashes_after_same_checkpoint_reach_crash_limit(job):
    with pytest.raises(WorkerLostError, match="crash_limit"):
        job.send({0: "poison"}, task="stay").get(timeout=SOON_S)
    assert job.items() == [0, 0]


# --- stopping ---


def recent_retries(cluster):
    """Return the count on which the warnings about retries and crashes are based."""
    shards = cluster.status(cluster.nodes[0]).tasks.values()
    return sum(each.retried + each.crashed for shard in shards for each in shard.tasks)


@pytest.mark.parametrize(
    "pool", ["prefork", "solo", *long_cases(["threads", "gevent", "eventlet"])]
)
@pytest.mark.smoke
def test_interruption_is_recorded_and_uses_up_no_limit(unserved, pool):
    job = unserved
    job.client.set_policy(job.queue, f"^{job.queue}$", {"delivery-limit": 0})
    job.send({1: "wait"})
    retried = recent_retries(job.cluster)
    with job.worker(pool=pool) as worker:
        job.deploy(worker, 1)
        assert "WARNING/" not in worker.log().partition("Warm shutdown")[2]
    (message,) = job.client.browse(job.queue).messages
    assert (message.deliveries, message.headers["retries"]) == (0, 0)
    assert recent_retries(job.cluster) <= retried
    assert job.id in job.command("task", "list", "--state", "interrupted", "--json")
    state = task_state(job.app, job.id)
    assert (state.state, state.progress.done, state.progress.total) == ("QUEUED", 2, 4)
    shown = job.command("task", "show", job.id)
    assert "[##########----------] 2 of 4" in shown and "was interrupted" in shown
    with job.worker(pool=pool):
        assert job.finish() == [0, 1, 2, 3]
    assert job.history() == ["interrupted", "success"]


@pytest.mark.parametrize("pool", ["prefork", *long_cases(["threads"])])
def test_stopping_worker_releases_prefetched_task_before_it_exits(unserved, pool):
    job, other = unserved, unserved.folder / "other"
    job.send({0: "wait"})
    second = job.app.send_task("export", (str(other), 1), queue=job.queue)
    with job.worker(pool=pool, prefetch=2) as worker:
        job.wait_at(0)
        soon(lambda: f"[{second.id}] received" in worker.log(), "the prefetch")
        worker.process.terminate()
        with job.worker():
            assert second.get(timeout=SOON_S) == 1
            job.proceed(0)
            assert worker.process.wait(SOON_S) == 0
            assert (job.finish(), lines_of(other)) == ([0, 1, 2, 3], [["0"]])


def test_run_time_before_interruption_does_not_count_as_waiting(unserved):
    job = unserved
    job.send({1: "wait"}, 2, 1.5)
    with job.worker(pool="solo") as worker:
        job.deploy(worker, 1)
    (first,) = job.client.tasks.runs(TaskFilter(task_id=job.id))

    def longest_wait_s():
        return time.time() - first.ended_ms / 1000 + 1

    assert job.cluster.queue(job.queue).oldest_age_s < longest_wait_s()
    shown = job.command("task", "show", job.id)
    assert all(float(n) < longest_wait_s() for n in re.findall(r"waiting for ([\d.]+)s", shown))
    assert shown.count("sent to queue") == 1
    with job.worker(pool="solo"):
        job.finish()
    last, _ = job.client.tasks.runs(TaskFilter(task_id=job.id))
    assert last.waited_s < longest_wait_s()


def test_shutdown_command_interrupts_task(unserved):
    unserved.send({}, 100_000, 0.01)
    with unserved.worker() as worker:
        soon(unserved.items, "the first item")
        unserved.app.control.shutdown(destination=[f"{worker.name}@test"])
        assert worker.process.wait(SOON_S) == 0
    assert (unserved.history(), unserved.stored()) == (["interrupted"], len(unserved.items()))


@pytest.mark.parametrize(
    "pool", ["prefork", "threads", *long_cases(["solo", "gevent", "eventlet"])]
)
def test_deploy_waits_for_commit_whatever_base_class_does(unserved, pool):
    pytest.importorskip("sqlalchemy")
    job = unserved
    result = job.send({1: "wait"}, task="load")
    with job.worker(pool=pool) as worker:
        job.deploy(worker, 1)
    assert (len(job.client.browse(job.queue).messages), job.stored()) == (1, 2)
    with job.worker(pool=pool):
        assert result.get(timeout=SOON_S) == job.finish() == [0, 1, 2, 3]
    assert job.history() == ["interrupted", "success"]


@pytest.mark.timing
@pytest.mark.parametrize("pool", ["prefork", "threads", *long_cases(["gevent", "eventlet"])])
def test_soft_shutdown_interrupts_task(unserved, pool):
    job = unserved
    job.send({}, 100_000, 0.01)
    with job.worker(pool=pool, settings={"worker_soft_shutdown_timeout": 3}) as worker:
        soon(job.stored, "the first checkpoint")
        worker.process.send_signal(signal.SIGQUIT)
        worker.process.wait(SOON_S)
    assert set(soon(job.history, "the record")) == {"interrupted"}
    assert job.items() == list(range(job.stored()))
    (message,) = soon(lambda: job.client.browse(job.queue).messages, "the requeue")
    assert message.deliveries == 0


def test_restart_signal_interrupts_task(unserved):
    job = unserved
    job.send({}, task="until_resumed")
    with job.worker() as worker:
        soon(job.stored, "the first checkpoint")
        worker.process.send_signal(signal.SIGHUP)
        worker.process.send_signal(signal.SIGURG)  # see worker_wakeup.py
        assert soon(job.history, "the record")[0] == "interrupted"


@pytest.mark.timing
@pytest.mark.parametrize(
    ("pool", "limit"),
    [
        ("prefork", {"settings": {"task_time_limit": 5}}),
        ("prefork", {"arguments": ["--soft-time-limit=5"]}),
        *(
            pytest.param(pool, {"settings": {"task_time_limit": 5}}, marks=pytest.mark.long)
            for pool in ("solo", "threads", "gevent", "eventlet")
        ),
    ],
)
def test_advancing_task_yields_before_application_time_limit(unserved, pool, limit):
    job = unserved
    job.send({}, task="until_resumed", time_limit=limit.get("settings", {}).get("task_time_limit"))
    with job.worker(pool=pool, **limit):
        job.finish()
    assert job.history() == ["interrupted", "success"]


@pytest.mark.timing
@pytest.mark.parametrize("cycle", [1, 2], ids=["same value", "ignored progress"])
def test_task_that_does_not_advance_is_killed_at_time_limit(unserved, cycle):
    job = unserved
    result = job.send({}, cycle, task="circle")
    with job.worker(settings={"task_time_limit": 2}), pytest.raises(TimeLimitExceeded):
        result.get(timeout=SOON_S)


def test_task_that_commits_nothing_warns_before_time_limit(unserved):
    pytest.importorskip("sqlalchemy")
    unserved.send({}, task="uncommitted")
    # This pool does not enforce the limit, so the warning cannot come too late.
    with unserved.worker(pool="threads", settings={"task_time_limit": 1}) as worker:
        soon(lambda: "stored none of its checkpoints" in worker.log(), "the warning")
        worker.kill()


@pytest.mark.parametrize("through", ["celery", "broker"])
def test_revoked_task_stops_at_next_checkpoint(job, through):
    result = job.send({1: "wait"})
    job.wait_at(1)
    result.revoke() if through == "celery" else job.client.revoke_tasks([job.id])
    job.proceed(1)
    with pytest.raises(TaskRevokedError):
        result.get(timeout=SOON_S)
    assert (soon(job.history, "the record"), job.items()) == (["revoked"], [0, 1])


@pytest.mark.parametrize("task", ["export", "alone"], ids=["plain", "failing cleanup"])
def test_paused_task_stops_at_next_checkpoint_and_resumes_later(job, task):
    job.send({1: "wait"}, task=task)
    job.wait_at(1)
    job.client.pause_task(task)
    try:
        soon(lambda: job.client.browse(job.queue, "checked_out")[0][0].paused_in_flight, "the rule")
        job.proceed(1)
        assert soon(job.history, "the record") == ["interrupted"]
        soon(lambda: task_state(job.app, job.id).reason == "paused", "the pause")
        assert job.items() == [0, 1]
    finally:
        job.client.resume_task(task)
    assert job.finish() == [0, 1, 2, 3]


@pytest.mark.parametrize("has_finished", [False, *long_cases([True])])
def test_disconnected_worker_cannot_checkpoint_after_its_successor(unserved, has_finished):
    job = unserved
    job.send({1: "wait", 3: "" if has_finished else "wait"})
    with job.worker() as old:
        job.wait_at(1)
        os.killpg(old.process.pid, signal.SIGSTOP)
        (message,) = job.client.browse(job.queue, "checked_out").messages
        job.client.end_session(message.holder.session)
        with job.worker():
            if has_finished:
                soon(lambda: job.stored() is None, "the deletion")
            else:
                job.wait_at(3)
            os.killpg(old.process.pid, signal.SIGCONT)
            job.proceed(1)
            soon(lambda: f"[{job.id}] ignored" in old.log(), "the old run to stop")
            assert job.stored() == (None if has_finished else 3)
            job.proceed(3)
            assert job.finish() == [0, 1, 1, 2, 3]


def test_task_runs_through_if_its_queue_is_deleted(job):
    job.queue = "second"
    result = job.send({1: "wait"})
    job.wait_at(1)
    job.client.delete_queue(job.queue)
    job.proceed(1)
    assert result.get(timeout=SOON_S) == 4


@pytest.mark.timing
def test_task_is_hung_only_once_it_stops_checkpointing(job):
    for _ in range(20):  # with these, any other run of 0.5 s would be hung
        job.app.send_task("export", ("", 0), queue=job.queue).get(timeout=SOON_S)
    job.send({150: "wait"}, 151, 0.01)
    soon(lambda: job.hung_run() or len(job.items()) > 150, "the last item")
    assert len(job.items()) == 151
    soon(job.hung_run, "the warning")
    job.proceed(150)
    job.finish()


def test_task_within_its_time_limit_is_not_hung(unserved):
    job = unserved
    with job.worker(pool="solo", hung_task_after=0.2):  # this pool does not enforce the limit
        job.send({1: "wait"}, time_limit=3)
        job.wait_at(1)
        assert soon(job.hung_run, "the warning").ran_s >= 3


# --- storage ---


@pytest.mark.timing
def test_expiry_deletes_checkpoint(job):
    result = job.send({1: "wait"}, expires=2)
    expiry = time.time() + 2
    job.wait_at(1)
    job.plan({2: "hold"})
    soon(lambda: time.time() > expiry, "the expiry")
    job.proceed(1)
    soon(lambda: result.state == "REVOKED" and job.stored() is None, "the deletion")
    assert job.items() == [0, 1, 2]


@pytest.mark.parametrize("by", ["task_id", "text"])
def test_erasure_deletes_checkpoint(job, by):
    value = {"after": "zoë@example.org"}
    job.fail(0, count=value, task="stay", argsrepr="(hidden)", compression="gzip")
    assert job.stored() == value
    erase_runs(job.client, TaskFilter(**{by: job.id if by == "task_id" else value["after"]}))
    assert job.stored() is None


@pytest.mark.parametrize("by", ["task_id", "text"])
def test_erasure_reports_running_task_until_it_has_stopped(job, by):
    value = f"{uuid.uuid4().hex}@example.org"
    job.send({0: "wait"}, value, task="stay", argsrepr="(hidden)", compression="gzip")
    job.wait_at(0)
    selector = ("--task-id", job.id) if by == "task_id" else (value,)
    try:
        erased = erase_runs(job.client, TaskFilter(**{by: selector[-1]}))
        assert erased.remaining.task_ids == [job.id]
        done = raftmq("task", "erase", *selector, "--yes", "--url", job.cluster.url, cwd=job.folder)
        assert (done.returncode, f"task {job.id}" in done.stdout) == (1, True)
    finally:
        job.proceed(0)
    job.finish()
    soon(lambda: job.stored() is None, "the deletion")
    assert not erase_runs(job.client, TaskFilter(**{by: selector[-1]})).remaining.task_ids


def test_checkpoint_does_not_record_unconfirmed_tasks(job):
    job.client.set_policy("full", "^full$", {"max-length": 0, "overflow": "reject-publish"})
    job.app.send_task("send_to_full_queue", ("full",), task_id=job.id, queue=job.queue)
    assert soon(job.history, "the failure") == ["failure"]
    assert job.stored() is None


def test_checkpoint_costs_one_log_entry(job):
    def entries():
        return sum(shard.commit for shard in job.cluster.status(job.cluster.nodes[0]).shards)

    job.send({1: "wait", 201: "wait"}, 202)
    job.wait_at(1)
    before = entries()
    job.proceed(1)
    job.wait_at(201)
    written = entries() - before
    job.proceed(201)
    assert 200 <= written < 230  # the rest is periodic maintenance


def test_task_waits_through_outage_and_continues_in_full_cluster(tmp_path):
    with Cluster(tmp_path / "cluster", nodes=1, shards=2) as cluster:
        cluster.wait_ready()
        with job_on(cluster, tmp_path) as job, job.worker(request_timeout=0.5) as worker:
            job.command("cluster", "limits", "--set", "results_per_shard_max=1")
            job.client.results.put("never evicted", b"")
            job.send({2: "wait", 3: "wait"}, parent_id="running")  # a new task would be rejected
            job.wait_at(2)
            assert job.stored() is None
            assert worker.log().count("continues without storing its checkpoints") == 1
            job.client.results.delete("never evicted")
            cluster.kill(node := cluster.nodes[0])
            job.proceed(2)
            time.sleep(1.5)  # the outage outlasts the request timeout
            cluster.restart(node)
            job.wait_at(3)
            assert job.stored() == 3
            job.proceed(3)
            assert job.finish() == [0, 1, 2, 3]


def test_chord_part_survives_five_deploys_a_kill_and_a_leader_change(triple, tmp_path):
    with job_on(triple, tmp_path) as job:
        job.plan(dict.fromkeys(range(100, 800, 100), "wait"))
        part = job.app.signature("export", (str(job.path), 1000), task_id=job.id, queue=job.queue)
        sibling = job.app.signature("total", ([1],), queue=job.queue)
        result = chord([part, sibling], app=job.app)(job.app.signature("total", queue=job.queue))
        for item in range(100, 600, 100):
            with job.worker() as worker:
                job.deploy(worker, item)
        with job.worker():
            job.wait_at(600)
        with job.worker(session_grace=10):
            job.wait_at(700)
            leader = triple.leader_of_queue(job.queue)
            job.proceed(700)
            triple.kill(leader)
            assert result.get(timeout=SOON_S) == 1001
            assert job.finish() == [*range(601), *range(600, 1000)]
        assert job.history() == [*["interrupted"] * 5, "success"]
