"""Tests of retrying, dismissing, erasing and reporting kept tasks, with stock settings."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from celery import chord
from msgspec.structs import replace

from broker.actions.tasks.dismiss import DismissTasks
from broker.actions.tasks.retry import Again, retry_task
from broker.actions.tasks.retry_many import RunAgain
from broker.client import Client, Content, TaskFilter, erase_runs, run_again
from broker.errors import PreconditionFailed
from broker.http.messages import MessageChoice, change_messages
from broker.protocol import encode_content, task_key
from broker.services.queues.lost_names import MESSAGES_MAX
from broker.tasks.repair import kept, retry
from broker.tasks.workflow.task_states import show_task
from broker.wire.queues import FAILED_TASKS, LOST_TASKS
from broker.wire.task_ends import EndState, KeptMessage, TaskEnd
from tests.kombu_transport.worker.failures.kept_site import LARGE, Site, keep, lose
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq
from tests.support.full_history import enable_history

pytestmark = pytest.mark.slow


@pytest.fixture
def site(single, tmp_path):
    with ExitStack() as stack:
        yield Site(single, tmp_path, stack)


def command(site, *words):
    return raftmq(*words, "--url", site.url, cwd=site.directory)


def retried(site):
    """Return the IDs of the tasks whose retries are waiting."""
    return sorted(each.headers["parent_id"] for each in site.kept("celery"))


def test_doctor_names_killed_task_and_one_command_runs_it_again(tmp_path):
    with Cluster(tmp_path / "nodes", nodes=1) as cluster, ExitStack() as stack:
        cluster.wait_ready()
        site = Site(cluster, tmp_path, stack)
        site.worker()
        result = lose(site, padding=LARGE)
        doctor = command(site, "doctor")
        assert doctor.returncode == 1
        assert "1 task (run) was lost" in " ".join(doctor.stdout.split())
        shown = command(site, "task", "show", result.id).stdout
        assert "may have finished" in shown
        assert f"task retry {result.id}" in shown
        assert command(site, "task", "retry", "--state", "lost", "--yes").returncode == 0
        eventually(lambda: site.app.AsyncResult(result.id).result == len(LARGE), 40, "the result")
        assert (site.kept(), site.runs(result)) == ([], 2)
        assert "RaftMQLostTasksKept" not in command(site, "doctor").stdout


def test_doctor_and_retry_report_a_lost_task_whose_queue_has_no_worker(tmp_path):
    with Cluster(tmp_path / "nodes", nodes=1) as cluster, ExitStack() as stack:
        cluster.wait_ready()
        site = Site(cluster, tmp_path, stack)
        worker = site.worker()
        lose(site)
        result = site.send("run", "wait")
        site.wait_running(result)
        worker.kill()
        eventually(site.client.tasks.gone_workers, 40, "the loss")
        advice = "a worker for queue 'celery'"
        eventually(lambda: advice in " ".join(command(site, "doctor").stdout.split()), 20, "it")
        for text in ("retried 1 task", "nothing to retry"):
            early = command(site, "task", "retry", "--state", "lost", "--yes")
            assert (early.returncode, early.stdout.count(advice)) == (1, 1), early.stdout
            assert early.stdout.startswith(text)
        for other in (RunAgain(task="other"), RunAgain(state="failure"), RunAgain(queue="other")):
            assert not other.act(site.client).incomplete
        site.worker()
        site.wait_for(result, "lost")
        done = RunAgain(state="lost").act(site.client)
        assert (done.sent, done.awaiting_worker, done.incomplete) == (1, [], False)
        site.finish(result)


def test_workflow_retry_and_dismissal_report_a_lost_step_whose_queue_has_no_worker(site):
    worker, other = site.worker(), site.send("run", "wait", times=0)
    site.wait_for(other, "success")
    paths = [str(site.directory / name) for name in ("first", "second")]
    first = site.app.signature("run", (paths[0], "wait", 0), immutable=True)
    step = (first | site.app.signature("run", (paths[1], "wait"), immutable=True)).delay()
    site.paths[step.id] = site.directory / "second"
    site.wait_for(step.parent, "success")
    site.wait_running(step)
    worker.kill()
    eventually(site.client.tasks.gone_workers, 40, "the loss")
    for words in (
        ("retry", "--workflow", step.parent.id),
        ("retry", "--workflow", step.id),
        ("dismiss", "--lost"),
        ("dismiss", "--lost", "--task", "run"),
        ("dismiss", "--lost", step.id),
        ("dismiss", step.id),
        ("retry", step.id),
        ("retry", step.id, "--force"),
    ):
        early = command(site, "task", *words, "--yes")
        text = early.stdout + early.stderr
        assert (early.returncode, "a worker for queue 'celery'" in text) == (1, True), (words, text)
    assert not RunAgain(workflow=other.id).act(site.client).incomplete
    assert not DismissTasks(lost=True, task="other").act(site.client).incomplete
    assert not DismissTasks((other.id,), lost=True).act(site.client).awaiting_worker
    assert DismissTasks((step.id,), force=True, dry_run=True).act(site.client).removed == 1
    site.client.pause_queue("celery")
    assert DismissTasks((step.id,), dry_run=True).act(site.client).removed == 1
    site.client.resume_queue("celery")
    site.worker()
    site.wait_for(step, "lost")
    done = DismissTasks(lost=True).act(site.client)
    assert (done.removed, done.awaiting_worker, done.incomplete) == (1, [], False)


def test_searches_find_a_lost_part_whose_queue_has_no_worker(site, monkeypatch):
    worker, paths = site.worker(), [site.directory / name for name in ("done", "lost", "body")]
    done, lost, body = (
        site.app.signature("run", (str(path), "wait", times), immutable=True)
        for path, times in zip(paths, (0, 1, 0), strict=True)
    )
    header = chord([done, lost], body, app=site.app)().parent
    site.paths[header[1].id] = paths[1]
    site.wait_for(header[0], "success")
    site.wait_running(header[1])
    worker.kill()
    eventually(site.client.tasks.gone_workers, 40, "the loss")
    for words, warns in (
        (("failures",), True),
        (("list", "--state", "lost"), True),
        (("list", "--state", "failed", "--json"), True),
        (("list", "--state", "succeeded"), False),
        (("failures", "--task", "other"), False),
    ):
        shown = command(site, "task", *words)
        assert (shown.returncode, "a worker for queue 'celery'" in shown.stderr) == (0, warns), (
            words
        )
    stages = command(site, "task", "stages", header.id).stdout
    assert "1 lost, 1 succeeded" in stages
    found = json.loads(command(site, "task", "workflows", "--json").stdout)
    ((listed,), (gap,)) = found["workflows"], found["gaps"]
    assert "a worker for queue celery" in gap
    assert (listed["id"], listed["finished"], listed["failed"]) == (header.id, 2, 1)
    monkeypatch.setattr(type(site.client.tasks), "gone_workers", lambda _: [])  # as a day later
    for action in (RunAgain(state="lost"), RunAgain(workflow=header.id), DismissTasks(lost=True)):
        answer = action.act(site.client)
        assert (answer.awaiting_worker, answer.incomplete) == (["celery"], True), action


def test_doctor_admits_that_it_has_not_read_the_names_of_all_kept_tasks(tmp_path):
    with Cluster(tmp_path / "nodes", nodes=1) as cluster, ExitStack() as stack:
        cluster.wait_ready()
        site = Site(cluster, tmp_path, stack)

        def report():
            return " ".join(command(site, "doctor").stdout.split())

        keep(site.client, "a", task="large", argument=LARGE)
        keep(site.client, "b", task="small")
        assert "2 tasks (large, small) were lost" in report()
        keep(site.client, *map(str, range(MESSAGES_MAX)), task="small")
        keep(site.client, "c", task="unread")
        eventually(lambda: "103 tasks (large, small and perhaps others)" in report(), 20, "it")


def test_every_kind_of_kept_message_is_retried_once(site):
    site.worker(
        configuration={"accept_content": ["json", "pickle"]}, environment={"C_FORCE_ROOT": "1"}
    )
    results = [
        lose(site),
        lose(site, "private"),
        lose(site, padding=LARGE, serializer="pickle"),
        lose(site, "private", compression="gzip"),
        failed := site.send("run", "fail", padding="x" * 70_000),
    ]
    site.wait_for(failed, "failure")
    for result in results:
        first = retry_task(site.client, result.id, Again(), "test")
        again = retry_task(site.client, result.id, Again(), "test")
        assert (first.already, again.already, again.task_id) == (False, True, first.task_id)
        assert site.app.AsyncResult(first.task_id).get(40) >= 0
    assert [site.runs(each) for each in results] == [2] * 5
    assert site.kept() == site.kept(FAILED_TASKS) == []


def test_lost_step_continues_its_chain_with_history_off(single, site):
    def step(name, times):
        return site.app.signature(
            "run", [str(site.directory / name), "kill", times], immutable=True
        )

    site.client.tasks.keep(keep_ms=0)
    try:
        eventually(lambda: site.client.tasks.size().oldest_ms is None, 40, "an empty history")
        site.worker()
        result = (step("first", 0) | step("lost", 1) | step("last", 0)).delay()
        eventually(
            lambda: site.kept() and not site.client.browse("celery", "checked_out").messages,
            40,
            "the kept task",
        )
        seen = RunAgain(workflow=result.parent.parent.id).act(site.client)
        assert (seen.sent, seen.incomplete, site.kept()) == (1, False, [])
        eventually(lambda: site.app.AsyncResult(result.id).successful(), 40, "the last step")
    finally:
        enable_history(single)


def test_redrive_retries_recorded_run_although_its_predecessor_was_recorded_later(site):
    keep(site.client, "a")
    for count, state in enumerate((EndState.LOST, EndState.IGNORED), start=1):
        site.client.tasks.record("celery", TaskEnd("pay", "a", state, sent_ms=3 - count))
        eventually(lambda count=count: len(list(site.client.tasks.runs())) == count, 10, "the run")
    assert command(site, "queue", "redrive", LOST_TASKS, "--yes").returncode == 0
    assert run_again(site.client, TaskFilter())["already"] == 1
    assert retried(site) == ["a"]


def test_lost_run_that_has_replaced_itself_late_is_not_retried_with_its_replacement(site):
    site.client.declare_queue("celery")
    for count, (step, state, sent_ms) in enumerate(
        [("pay", EndState.LOST, 1), ("mail", EndState.LOST, 2), ("pay", EndState.IGNORED, 1)], 1
    ):
        payload = encode_content(Content({}, {"task": step, "id": "a"}, b""))
        message = KeptMessage("", "celery", 0, payload) if state is EndState.LOST else None
        site.client.tasks.record(
            "celery", TaskEnd("pay", "a", state, sent_ms=sent_ms, kept=message)
        )
        eventually(lambda count=count: len(list(site.client.tasks.runs())) == count, 10, "the run")
    assert run_again(site.client, TaskFilter(), skip_errbacks=False)["sent"] == 1
    assert [each.task for each in site.kept("celery")] == ["mail"]


def test_kept_tasks_without_history_match_filters(site):
    keep(site.client, "a", "b")
    keep(site.client, "c", task="mail")
    keep(site.client, "d", queue=FAILED_TASKS)
    assert run_again(site.client, TaskFilter(task="other"))["sent"] == 0
    assert run_again(site.client, TaskFilter(task="pay", states=(EndState.LOST,)))["sent"] == 2
    assert (retried(site), site.kept_ids()) == (["a", "b"], ["c"])
    new_id = retry_task(site.client, "d", Again(), "test").task_id
    assert retry_task(site.client, "d", Again(), "test")[::2] == (new_id, True)
    assert show_task(site.client, "d").again_id == new_id
    assert RunAgain(workflow="c").act(site.client).sent == 1
    assert retried(site) == ["a", "b", "c", "d"]


def test_concurrent_retries_send_each_task_once(site):
    ids = [f"task-{number:02}" for number in range(40)]
    keep(site.client, *ids)

    def retry_all(number):
        with Client(site.url) as client:
            return run_again(client, TaskFilter())["sent"]

    with ThreadPoolExecutor(4) as threads:
        assert sum(threads.map(retry_all, range(4))) == len(ids)
    assert (retried(site), site.kept()) == (ids, [])


def interrupt(site, monkeypatch, step):
    def stop(*args):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(retry, step, stop)
        with pytest.raises(KeyboardInterrupt):
            run_again(site.client, TaskFilter())


@pytest.mark.parametrize(
    "step", ["_runs_with_moved_dead_letters", "_store_notes", "remove_dead_letters"]
)
def test_interrupted_retry_is_completed_after_history_has_lost_the_run(site, monkeypatch, step):
    keep(site.client, "a")
    site.client.tasks.record("celery", TaskEnd("pay", "a", EndState.LOST))
    eventually(lambda: list(site.client.tasks.runs()), 10, "the run")
    interrupt(site, monkeypatch, step)
    assert site.kept_ids() == ["a"]
    with monkeypatch.context() as patch:  # a real erasure would delete the message too
        patch.setattr(type(site.client.tasks), "_rows", lambda *args: iter(()))
        action = RunAgain(state="lost")
        assert not action.plan(site.client).is_noop
        assert not action.act(site.client).incomplete
    assert (retried(site), site.kept()) == (["a"], [])


def test_retry_that_was_interrupted_long_ago_needs_force(site, monkeypatch):
    keep(site.client, "a")
    with monkeypatch.context() as patch:
        patch.setattr(kept, "time", type("Clock", (), {"time": lambda: time.time() - 30 * 86_400}))
        interrupt(site, monkeypatch, "_runs_with_moved_dead_letters")
    assert run_again(site.client, TaskFilter())["unverified"] == 1
    retry_task(site.client, "a", Again(force=True), "test")
    assert (retried(site), site.kept()) == (["a"], [])


@pytest.mark.parametrize(
    "words", [("task", "retry", "--state", "lost"), ("queue", "redrive", LOST_TASKS)]
)
def test_bulk_retry_skips_undone_and_live_tasks_and_exits_with_1(site, words):
    keep(site.client, "plain", "live")
    keep(site.client, "refunded", argument=LARGE, links={"errbacks": [{"task": "refund"}]})
    again = Content({}, {"task": "pay", "id": "live", "parent_id": "application"}, b"")
    site.client.publish(again, "", "celery", options={"key": task_key("live")})
    assert command(site, *words, "--yes").returncode == 1
    assert (retried(site), site.kept_ids()) == (["application", "plain"], ["live", "refunded"])
    with pytest.raises(PreconditionFailed):
        retry_task(site.client, "refunded", Again(), "test")
    assert command(site, *words, "--yes", "--no-skip-errbacks").returncode == 1
    assert site.kept_ids() == ["live"]


def test_confirmed_retry_finds_a_kept_task_whose_estimated_time_has_changed(site, monkeypatch):
    keep(site.client, "a")
    action, read = RunAgain(state="lost"), kept.KeptTask.of
    assert action.plan(site.client).shown["sent"] == 1

    def read_later(message):
        return read(replace(message, published_ms=message.published_ms + 500))

    monkeypatch.setattr(kept.KeptTask, "of", read_later)
    assert action.act(site.client).sent == 1


@pytest.mark.parametrize("selection", [{"lost": True, "task": "pay"}, {"task_ids": ("a", "b")}])
def test_dismissal_spares_what_its_prompt_did_not_show(site, selection):
    keep(site.client, "a", "b")
    keep(site.client, "c", task="mail")
    action = DismissTasks(**selection)
    plan = action.plan(site.client)
    assert plan.shown["lost"] == {"pay": 2}
    assert "may have finished" in " ".join(plan.cautions)
    keep(site.client, "later")
    again = Content({}, {"task": "pay", "id": "a"}, b"")
    site.client.publish(again, "", "celery", options={"key": task_key("a")})
    assert action.act(site.client).removed == 2
    assert (site.kept_ids(), site.kept_ids("celery")) == (["c", "later"], ["a"])
    assert list(site.client.tasks.runs()) == []


def test_dismissal_of_an_id_that_is_not_kept_exits_with_1(site):
    keep(site.client, "a")
    for ids in (["typo"], ["a", "typo"]):
        assert command(site, "task", "dismiss", "--lost", *ids, "--yes").returncode == 1
    assert site.kept_ids() == []


def test_dismissed_task_is_retried_only_by_its_id(site):
    site.worker(configuration={"broker_transport_options": {"crash_limit": 2}})
    poison = site.send("late_always", "kill", 9)
    eventually(lambda: site.states(poison)[:1] == ["lost"], 40, "the crash limit")
    assert RunAgain(state="lost", dry_run=True).act(site.client).sent == 1
    assert DismissTasks(task_ids=(poison.id,)).act(site.client).removed == 1
    lose(site)
    site.client.delete_queue(LOST_TASKS)
    dismissed, deleted, revoked, other = (lose(site) for _ in range(4))
    assert command(site, "task", "dismiss", dismissed.id, "--yes").returncode == 0
    assert site.client.revoke_tasks([revoked.id]).removed == 1
    for id, dry_run in ((deleted.id, False), (other.id, True)):  # as the dashboard does
        choice = MessageChoice(task_id=id, dry_run=dry_run)
        assert change_messages(site.client, LOST_TASKS, choice, verb="delete").matched == 1
    seen = RunAgain(state="lost").act(site.client)
    assert [each.task_id for each in seen.tasks] == [other.id]
    assert (seen.dismissed, seen.incomplete) == (5, False)
    seen = RunAgain(workflow=dismissed.id).act(site.client)
    assert (seen.sent, seen.dismissed, seen.incomplete) == (0, 1, True)
    new_id = retry_task(site.client, dismissed.id, Again(), "test").task_id
    site.app.AsyncResult(new_id).get(40)
    assert site.runs(dismissed) == 2


def test_erasure_covers_whole_kept_messages_without_history(site):
    for queue in (LOST_TASKS, FAILED_TASKS):
        keep(site.client, f"ann-{queue}", queue=queue, argument=f"{LARGE} ann@example.com")
        keep(site.client, f"bob-{queue}", queue=queue, argument=f"{LARGE} bob@example.com")
        keep(site.client, f"mail-{queue}", queue=queue, task="mail")
        keep(site.client, f"stays-{queue}", queue=queue, argument=LARGE)
    for wanted in (
        TaskFilter(text="ann@example.com"),
        TaskFilter(text="bob@example.com", task="pay"),
        TaskFilter(task="mail"),
    ):
        assert erase_runs(site.client, wanted, dry_run=True).dead_letters == 2
        erased = erase_runs(site.client, wanted)
        assert (erased.dead_letters, erased.remaining.incomplete_queues) == (2, [])
    for queue in (LOST_TASKS, FAILED_TASKS):
        assert site.kept_ids(queue) == [f"stays-{queue}"]


@pytest.mark.parametrize(
    "words", [("task", "retry", "--state", "lost"), ("queue", "redrive", LOST_TASKS)]
)
def test_retry_keeps_the_other_lost_calls_with_the_same_id(site, words):
    keep(site.client, "a")
    keep(site.client, "a")
    older, _ = site.kept()
    assert command(site, *words, "--yes").returncode == 1
    assert retried(site) == ["a"]
    assert [each.id for each in site.kept()] == [older.id]
