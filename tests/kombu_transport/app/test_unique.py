"""Tests of unique tasks with a real node and real workers."""

import json
import time
import urllib.error
import urllib.request
from functools import partial
from pathlib import Path

import pytest
from billiard.exceptions import TimeLimitExceeded, WorkerLostError
from celery import chord, group
from celery.exceptions import TaskRevokedError
from click.testing import CliRunner

from broker.cli import cli
from broker.client import Client, TaskFilter
from broker.testing.celery_worker import use_test_broker
from broker.wire.unique import HELD_TEXT, QUIET, UNIQUE
from kombu_transport import task_state
from kombu_transport.app.singleton import key_of
from kombu_transport.runtime.locks import get_lock_client
from tests.kombu_transport.app import unique_app as tasks
from tests.kombu_transport.app.unique_workers import SOON_S, runs, values, worker_of
from tests.support.cluster import eventually
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.slow

DEBOUNCED = {QUIET: 3_600_000}
both_acknowledgement_modes = pytest.mark.parametrize("name", ["early", "late"])


@pytest.fixture(scope="module")
def worker(single, tmp_path_factory):
    folder = tmp_path_factory.mktemp("worker")
    with (
        worker_of(single.url, folder, concurrency=8) as worker,
        entry_points_installed(folder / "caller"),
        use_test_broker(tasks.app, single.url),
    ):
        worker.wait_ready()
        yield worker


@pytest.fixture(scope="module")
def client(single):
    with Client(single.url) as client:
        yield client


@pytest.fixture
def page(worker, tmp_path):
    """The unique key of this test, and the file in which its runs are recorded."""
    yield (page := str(tmp_path / "page"))
    release(page)


@pytest.fixture
def raftmq(single):
    def run(*words):
        done = CliRunner().invoke(cli, [*map(str, words), "--url", single.url])
        assert done.exit_code == 0, done.output
        return done.stdout

    return run


def start_slow_run(task, page, **options):
    result = task.apply_async((page, "slow"), **options)
    eventually(lambda: runs(page), SOON_S, "the first run")
    return result


def release(page):
    Path(f"{page}.released").touch()


def post_task(cluster, **body):
    request = urllib.request.Request(
        f"{cluster.nodes[0].http_url}/tasks",
        json.dumps(body).encode(),
        {"Content-Type": "application/json"},
    )
    with urllib.request.urlopen(request, timeout=SOON_S) as response:
        return tasks.app.AsyncResult(json.load(response)["task_id"])


def test_thousand_calls_during_one_run_cause_one_more_run(page):
    first = start_slow_run(tasks.late, page)
    calls = [tasks.late.delay(page, number) for number in range(1000)]
    release(page)
    assert values(first, *calls) == ["slow"] + [999] * 1000
    assert runs(page) == ["slow", "999"]


@both_acknowledgement_modes
def test_call_after_start_runs_once_the_first_run_has_finished(page, name):
    task = tasks.app.tasks[name]
    first, second = start_slow_run(task, page), task.delay(page, "new")
    assert values(task.delay(f"{page}-other", "other")) == ["other"]
    assert runs(page) == ["slow"]
    release(page)
    assert values(first, second) == runs(page) == ["slow", "new"]


def test_new_call_runs_immediately_and_replaces_a_waiting_retry(page):
    old = tasks.early.delay(page, "postponed")
    eventually(lambda: old.state == "RETRY", SOON_S, "the retry")
    assert values(tasks.early.delay(page, "new"), old) == ["new", "new"]
    assert runs(page) == ["postponed", "new"]


def test_call_with_countdown_does_not_postpone_a_due_call(single, page, tmp_path):
    due = tasks.late.apply_async((page, "v1"), queue="idle")
    postponed = tasks.late.apply_async((page, "v2"), queue="idle", countdown=3600)
    with worker_of(single.url, tmp_path, name="idle", queue="idle", pool="solo") as started:
        assert values(due) == ["v1"]
        started.kill()
    assert (runs(page), task_state(tasks.app, postponed.id).state) == (["v1"], "SCHEDULED")


def test_immediate_call_leaves_the_run_at_a_deadline(page):
    deadline = tasks.late.apply_async((page, "deadline"), countdown=3)
    assert values(tasks.late.delay(page, "now"), deadline) == runs(page) == ["now", "deadline"]


def call_and_await_expiry(page, version, **options):
    result = tasks.late.apply_async((page, version), expires=1, **options)
    expiry = time.time() + 1.2
    eventually(lambda: time.time() > expiry, SOON_S, "the expiry")
    return result


def test_expired_call_runs_for_an_older_call_that_has_not_expired(page):
    start_slow_run(tasks.late, page)
    old, new = tasks.late.delay(page, "old"), call_and_await_expiry(page, "new")
    release(page)
    assert values(old, new) == ["new", "new"]


def test_expired_http_call_runs_for_an_older_call_that_has_not_expired(single, page):
    start_slow_run(tasks.late, page)
    old, id = tasks.late.delay(page, "old"), tasks.late.unique_id(page, "new")
    new = post_task(single, task="late", args=[page, "new"], unique=id, expires=0.2)
    expiry = time.time() + 0.2
    eventually(lambda: time.time() > expiry, SOON_S, "the expiry")
    release(page)
    assert values(old, new) == ["new", "new"]


def test_calls_are_revoked_once_all_have_expired(page):
    start_slow_run(tasks.late, page)
    calls = [tasks.late.apply_async((page, "old"), expires=1), call_and_await_expiry(page, "new")]
    release(page)
    for call in calls:
        with pytest.raises(TaskRevokedError, match="expired"):
            values(call)
    assert runs(page) == ["slow"]


@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_expiry_in_prefetch_buffer_considers_all_calls(single, client, page, tmp_path, pool):
    queue = {"queue": f"prefetched-{pool}"}
    with worker_of(single.url, tmp_path, name=pool, pool=pool, concurrency=1, **queue) as busy:
        start_slow_run(tasks.late, page, **queue)
        old = tasks.late.apply_async((f"{page}-a", "old"), headers=DEBOUNCED, **queue)
        new = tasks.late.apply_async((f"{page}-a", "new"), expires=1, **queue)
        alone = call_and_await_expiry(f"{page}-b", "alone", **queue)
        assert len(client.browse(queue["queue"], "checked_out").messages) == 3
        release(page)
        assert values(old, new) == ["new", "new"]
        with pytest.raises(TaskRevokedError, match="expired"):
            values(alone)
        busy.kill()
    assert (runs(f"{page}-a"), runs(f"{page}-b")) == (["new"], [])


@pytest.mark.parametrize(
    "options",
    [
        {"expires": -1},
        {"expires": 0.05, "countdown": 0.2},
        {"expires": 0.05, "headers": {QUIET: 200}},
    ],
    ids=["past", "countdown", "quiet"],
)
def test_call_that_expires_before_it_is_due_is_revoked_by_idle_worker(page, options):
    with pytest.raises(TaskRevokedError, match="expired"):
        values(tasks.early.apply_async((page, "new"), **options))
    assert runs(page) == []


def test_merged_call_receives_result_of_autoretry(page):
    start_slow_run(tasks.early, page)
    calls = [tasks.early.delay(page, version) for version in ("old", "flaky")]
    release(page)
    assert values(*calls) == ["flaky", "flaky"]
    assert runs(page) == ["slow", "flaky", "flaky"]


def test_waiting_call_runs_after_hard_time_limit(page):
    first = start_slow_run(tasks.early, page, time_limit=1)
    assert values(tasks.early.delay(page, "new")) == ["new"]
    assert isinstance(first.get(timeout=SOON_S, propagate=False), TimeLimitExceeded)


def test_waiting_calls_run_after_their_worker_is_killed(single, page, tmp_path):
    options = {"queue": "killed", "pool": "threads", "concurrency": 2}
    late_page = f"{page}-late"
    with worker_of(single.url, tmp_path, name="victim", **options) as victim:
        lost = start_slow_run(tasks.early, page, queue="killed")
        requeued = start_slow_run(tasks.late, late_page, queue="killed")
        calls = [
            task.apply_async((key, "new"), queue="killed")
            for task, key in ((tasks.early, page), (tasks.late, late_page))
        ]
        victim.kill()
    with worker_of(single.url, tmp_path, name="w2", **options) as successor:
        assert values(*calls, requeued) == ["new"] * 3
        assert isinstance(lost.get(timeout=SOON_S, propagate=False), WorkerLostError)
        successor.kill()
    assert runs(page) == runs(late_page) == ["slow", "new"]


def test_purge_finalizes_all_calls_and_next_call_runs(page, client):
    start_slow_run(tasks.late, page)
    calls = [tasks.late.delay(page, number) for number in range(3)]
    client.purge_queue("celery")
    eventually(lambda: all(call.state == "REVOKED" for call in calls), SOON_S, "final states")
    following = tasks.late.delay(page, "new")
    release(page)
    assert values(following) == ["new"]
    assert runs(page) == ["slow", "new"]


def test_revoking_newest_call_leaves_the_others(page):
    start_slow_run(tasks.late, page)
    calls = [tasks.late.delay(page, version) for version in ("a", "b", "c")]
    calls[2].revoke()
    with pytest.raises(TaskRevokedError):
        values(calls[2])
    release(page)
    assert values(*calls[:2]) == ["b", "b"]


@pytest.mark.smoke
def test_chord_parts_with_same_id_run_once_and_both_count(page):
    start_slow_run(tasks.late, page)
    body = chord([tasks.late.s(page, "a"), tasks.late.s(page, "b")])(tasks.echo.s())
    release(page)
    assert values(body) == [["b", "b"]]
    assert runs(page) == ["slow", "b"]


def test_later_chain_steps_are_merged_and_both_chains_continue(page, client):
    chains = []
    for version in "ab":
        step = tasks.follow.s(page).set(headers=DEBOUNCED)
        chains.append(result := (tasks.echo.s(version) | step | tasks.echo.s()).delay())
        eventually(partial(client.trace_task, result.parent.id), SOON_S, "the second step")
    tasks.follow.delay("c", page)
    assert values(*chains) == ["c", "c"]
    assert runs(page) == ["c"]


def test_call_that_waits_for_singleton_lock_is_replaced_by_newer_call(page, worker):
    name = key_of("page", tasks.locked.run, (page, ""), {})
    with get_lock_client(tasks.app).lock(name, domain="locked"):
        old = tasks.locked.delay(page, "old")
        eventually(lambda: f"{old.id}] will try again" in worker.log(), SOON_S, "a busy lock")
        new = tasks.locked.delay(page, "new")
        eventually(lambda: f"{new.id}] will try again" in worker.log(), SOON_S, "a busy lock")
    assert values(old, new) == ["new", "new"]
    assert runs(page) == ["new"]


def test_retry_command_does_not_replace_newer_arguments(page, client, raftmq):
    failed = tasks.late.delay(page, "failing")
    eventually(lambda: client.tasks.history(TaskFilter(task_id=failed.id)).runs, SOON_S, "a run")
    new = tasks.late.apply_async((page, "new"), headers=DEBOUNCED)
    raftmq("task", "retry", failed.id)
    assert values(new) == ["new"]
    assert runs(page) == ["failing", "new"]


def test_cli_and_http_calls_join_debounced_task(single, page, raftmq):
    unique = tasks.debounced.unique_id(page, "")
    calls = [tasks.debounced.delay(page, "python")]
    calls.append(post_task(single, task="debounced", args=[page, "h"], unique=unique, quiet=7200))
    assert 7100 < task_state(tasks.app, calls[0].id).due.timestamp() - time.time() < 7201
    raftmq("task", "send", "debounced", "--args", json.dumps([page, "cli"]), "--unique", unique)
    assert values(*calls) == ["cli", "cli"]
    assert runs(page) == ["cli"]


@pytest.mark.parametrize(
    "options", [{"quiet": 1}, {"unique": "a", "at_latest": 1}, {"unique": "a", "quiet": -1}]
)
def test_http_rejects_invalid_debouncing(single, options):
    with pytest.raises(urllib.error.HTTPError, match="400") as caught:
        post_task(single, task="debounced", **options)
    caught.value.close()


def test_call_without_unique_id_is_not_held(page):
    start_slow_run(tasks.late, page)
    assert values(tasks.late.apply_async((page, "new"), headers={UNIQUE: None})) == ["new"]


def test_held_calls_are_displayed_without_placeholder_date(single, page, client, raftmq):
    start_slow_run(tasks.late, page)
    calls = group(tasks.late.s(page, version) for version in "ab").delay()
    (message,) = client.browse("celery", "scheduled").messages
    listing = raftmq("queue", "browse", "celery", "--state", "scheduled")
    assert f"{HELD_TEXT}; 2 calls" in listing
    assert (message.task_id, message.newest_arguments) == (calls.results[0].id, repr((page, "b")))
    parts = json.loads(single.nodes[0].http(f"/tasks/{calls.id}/story")[1])["group"]["parts"]
    assert all(each.id in json.dumps(parts) for each in calls.results)
    texts = [listing, raftmq("message", "show", "celery", message.id)]
    texts += [raftmq("task", "show", each.id) for each in calls.results]
    texts.append(json.loads(single.nodes[0].http(f"/tasks/{calls.id}/story")[1])["sentence"])
    for text in texts:
        assert HELD_TEXT in text and "9999-" not in text and "due in" not in text
    for call in calls.results:
        state = task_state(tasks.app, call.id)
        assert (state.state, state.due, state.reason) == ("QUEUED", None, HELD_TEXT)
        view = json.loads(single.nodes[0].http(f"/tasks/{call.id}")[1])
        assert (view["held"], view["due_ms"]) == (True, None)
    done = CliRunner().invoke(cli, ["task", "list", "--state", "scheduled", "--url", single.url])
    assert done.exit_code == 0 and not any(call.id in done.output for call in calls.results)
