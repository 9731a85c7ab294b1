"""The list of canceled workflows, and how workers that start, stall or crash follow it."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from uuid import uuid4

import pytest
from celery import Celery, chord

from broker.client import Client, TaskFilter, run_again
from broker.errors import CancellationUnconfirmed, InvalidArgument, ResourceExhausted
from broker.tasks.cancel import cancel_workflow, cancel_workflows
from broker.tasks.cancellations import append_canceled, canceled_among, list_number
from broker.tasks.workflow.status import read_status
from broker.testing.celery_worker import running_worker, use_test_broker
from broker.wire import cancellations as wire
from broker.wire.unique import UNIQUE
from kombu_transport.envelope import DEDUPLICATION_ID
from tests.end_to_end.operations import audit_log, run
from tests.end_to_end.storage.disks import restored
from tests.kombu_transport.cancellation.conftest import (
    WAIT_S,
    assert_canceled,
    running_site,
    wait_until_revoked,
)
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually
from tests.upgrade.earlier import MixedVersionCluster, NoHistory, check_out

pytestmark = pytest.mark.slow


def append(client, ids):
    return append_canceled(client, list(ids), time.monotonic() + WAIT_S)


@pytest.mark.parametrize(("id", "timeout"), [("", 1), (None, 1), ("a", 0), ("a", float("nan"))])
def test_invalid_arguments_record_nothing(site, id, timeout):
    with pytest.raises(InvalidArgument):
        site.cancel(id, timeout=timeout)
    assert list_number(site.client) == 0


def test_concurrent_clients_lose_no_cancellation(single, site):
    def cancel_some(number):
        with Client(site.url) as client:
            for at in range(10):
                append(client, [f"{number}-{at}-{each}" for each in range(7)])

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(cancel_some, range(8)))
    ids = [f"{number}-{at}-{each}" for number in range(8) for at in range(10) for each in range(7)]
    assert list_number(site.client) == len(ids)
    assert canceled_among(site.client, [*ids, "other"]).keys() == set(ids)
    site.cancel("audited")
    assert "audited" in [each["what"].get("id") for each in audit_log(single)]


def test_list_rejects_entries_beyond_its_limit_until_old_ones_expire(site, monkeypatch, caplog):
    monkeypatch.setattr(wire, "PAGES_MAX", 2)
    append(site.client, map(str, range(2 * wire.PAGE)))
    with pytest.raises(ResourceExhausted):
        append(site.client, ["more"])
    site.client.results.delete(f"{wire.PAGE_KEY}0")
    append(site.client, ["more"])
    monkeypatch.setattr(wire, "PAGES_MAX", 5)
    caplog.clear()
    append(site.client, map(str, range(3 * wire.PAGE)))
    assert "approaching its limit" in caplog.text
    assert canceled_among(site.client, ["more"])
    monkeypatch.setattr(wire, "KEEP_S", 0)
    assert not canceled_among(site.client, ["more"])


def test_worker_loads_the_list_of_its_virtual_host_and_catches_up(single, site, tmp_path_factory):
    first, second = ((site.s("step", name) | site.s("step", "end")) for name in "ab")
    results = first.freeze(), second.freeze()
    append(site.client, [results[0].id, *map(str, range(3 * wire.PAGE))])
    run(single, "task purge-results --older-than 0s --yes")
    with running_site(single.url, tmp_path_factory.mktemp("other")) as other:
        other.cancel("elsewhere")
    first.delay()
    worker = site.worker(pool="solo")
    assert_canceled(results[0])
    assert site.s("step", "c", task_id="elsewhere").delay().get(timeout=WAIT_S) == "c"

    os.kill(worker.process.pid, signal.SIGSTOP)
    with pytest.raises(CancellationUnconfirmed, match="w1@test") as raised:
        site.cancel(results[1], timeout=0.3)
    assert (raised.value.workers, raised.value.is_outdated) == (["w1@test"], False)
    append(site.client, map(str, range(2 * wire.PAGE)))
    os.kill(worker.process.pid, signal.SIGCONT)
    assert [each.id for each in cancel_workflows(site.client, ["x", "y"])] == ["x", "y"]
    second.delay()
    assert_canceled(results[1])
    assert site.drained_events() == ["c"]


def test_merged_calls_of_other_workflows_run_once(site):
    site.client.declare_queue("celery")
    results = []
    for headers in ({DEDUPLICATION_ID: "same"}, {UNIQUE: "same"}):
        name = next(iter(headers))
        calls = [site.s("step", name, headers=headers) | site.s("step", "end") for _ in range(3)]
        sent = [each.delay() for each in calls]
        # The first of the duplicates runs, and the last call of a unique task.
        results.append((sent.pop(-1 if UNIQUE in headers else 0), sent))
    append(site.client, [canceled.id for canceled, _ in results])
    site.worker(pool="solo")
    for canceled, others in results:
        assert_canceled(canceled)
        assert [each.get(timeout=WAIT_S) for each in others] == ["end", "end"]
    assert sorted(site.drained_events()) == [*["end"] * 4, DEDUPLICATION_ID, UNIQUE]


@pytest.mark.parametrize("header", [DEDUPLICATION_ID, UNIQUE])
def test_canceling_one_of_several_merged_calls_spares_the_others(site, header):
    site.worker(pool="solo")
    site.client.pause_queue("celery")
    first = site.s("step", "a", headers={header: "same"}, ignore_result=True)
    calls = [(first.clone() | site.s("step", f"end{number}")).delay() for number in range(4)]
    for canceled in (calls[1], calls[0], calls[3]):
        assert site.cancel(canceled).found
    site.client.resume_queue("celery")
    assert calls[2].get(timeout=WAIT_S) == "end2"
    for canceled in (calls[1], calls[0], calls[3]):
        assert_canceled(canceled)
    assert site.drained_events() == ["a", "end2"]


def test_merged_call_runs_if_the_canceled_call_has_started(site):
    site.worker(pool="solo")
    cases = [(DEDUPLICATION_ID, "retry"), (DEDUPLICATION_ID, "stop")]
    cases += [(UNIQUE, "ignored task"), (UNIQUE, "chain")]
    for header, then in cases:
        site.reset()
        call = site.s("gated", "a", then) if then == "stop" else site.s("deferring", then)
        call.set(headers={header: then}, ignore_result=then == "ignored task")
        site.client.pause_queue("celery")
        results = [(call.clone() | site.s("step", "end")).delay() for _ in range(2)]
        canceled, other = results if header == DEDUPLICATION_ID else reversed(results)
        site.client.resume_queue("celery")
        site.wait_for("a")
        site.cancel(canceled)
        site.open("a")
        assert other.get(timeout=WAIT_S) == "end"
        assert [site.drained_events().count(name) for name in ("a", "end")] == [2, 1]


def test_application_that_moves_to_another_virtual_host(single):
    """The pytest fixtures give one application another virtual host in each test."""
    app, calls = Celery(set_as_current=False), []

    @app.task(name="moved", shared=False)
    def task():
        calls.append(1)

    for _ in range(2):
        url = f"{single.url.rstrip('/')}/{uuid4().hex}"
        with use_test_broker(app, url), running_worker(app), Client(url) as client:
            workflow = task.si() | task.si()
            result = workflow.freeze()
            cancel_workflow(client, result.id)
            workflow.delay()
            assert_canceled(result)
    assert calls == []


def test_workflow_with_a_lost_step_is_canceled_although_it_has_ended(site):
    """The step could still succeed on a worker that is only cut off."""
    crashing = site.worker(name="crashing", pool="solo")
    result = (site.s("gated", "a") | site.s("step", "b")).delay()
    site.wait_for("a")
    crashing.kill()
    site.worker(pool="solo")
    eventually(lambda: read_status(site.client, result.id).is_finished, WAIT_S, "the loss")
    site.drained_events()
    assert site.cancel(result).was_finished
    assert canceled_among(site.client, [result.id])


def test_retried_part_and_sent_workflows(site):
    worker = site.worker(pool="solo")
    part = site.s("failing", "a") | site.s("step", "b")
    result = chord([part, site.s("sending", "child")], site.s("step", "c"), app=site.app).delay()
    failed = TaskFilter(task="failing")
    eventually(lambda: result.state == "FAILURE", WAIT_S, "the chord's failure")
    _, child = site.drained_events()
    site.client.pause_queue("celery")
    eventually(lambda: run_again(site.client, failed)["sent"], WAIT_S, "the retry")
    append(site.client, [result.id])  # without revoking the retry
    site.cancel("another")
    site.client.resume_queue("celery")
    assert site.drained_events() == ["a", child]
    assert site.cancel(result).other_workflows == [child]
    assert site.app.AsyncResult(child).state == "PENDING"
    assert "Discarding canceled task: failing" in worker.log()


def test_cancellation_works_in_full_store_and_survives_restore(tmp_path):
    settings, file = {"RAFTMQ_RESULTS_PER_SHARD_MAX": "16"}, tmp_path / "backup"
    with Cluster(tmp_path / "old", nodes=1, settings=settings) as old:
        old.wait_ready()
        with running_site(old.url, tmp_path, vhost="shop") as site:
            site.worker(pool="solo")
            for number in range(300):
                with suppress(ResourceExhausted):
                    site.client.results.put(f"filler-{number}", b"")
            with pytest.raises(ResourceExhausted):
                site.client.results.put("more", b"")
            append(site.client, map(str, range(wire.PAGE)))
            site.cancel("last")
            run(old, f"backup {file}")
    with restored(file, tmp_path / "new", 1) as new:
        new.wait_ready()
        with Client(f"{new.url.rstrip('/')}/shop") as client:
            assert canceled_among(client, ["0", "last", "other"]).keys() == {"0", "last"}


@pytest.mark.long
def test_app_role_cancels_across_failover_and_worker_crash(tmp_path):
    with Cluster(tmp_path / "cluster") as cluster:
        cluster.wait_settled()
        with Client(cluster.url) as admin:
            password = admin.add_user("admin", {"*": "admin"})
            admin.add_user("shop", {"shop": "app"}, password)
        with Client(cluster.url.replace("://", f"://admin:{password}@")) as admin:
            admin.set_security(True)
        url = cluster.url.replace("://", f"://shop:{password}@")
        with running_site(url, tmp_path, vhost="shop") as site:
            crashing = site.worker(name="crashing", concurrency=2)
            parts = [site.s("gated", "a"), site.s("gated_late", "b"), site.s("step", "c")]
            result = chord(parts, site.with_errbacks(site.s("step", "d")), app=site.app).delay()
            site.wait_for("a", "b")
            site.worker(name="other", queue="idle")
            cluster.kill("n1")
            crashing.kill()
            site.cancel(result)
            site.worker(name="later")
            wait_until_revoked(result)
            assert sorted(site.drained_events()) == ["a", "b"]


@pytest.mark.long
def test_earlier_nodes_work_and_earlier_worker_is_named(tmp_path):
    try:
        code = check_out(
            tmp_path / "earlier", paths=("broker", "kombu_transport", "raftlog", "tests")
        )
    except NoHistory as error:
        pytest.skip(str(error))
    with MixedVersionCluster(tmp_path / "cluster", code, nodes=1) as cluster:
        cluster.wait_ready()
        with running_site(cluster.url, tmp_path) as site:
            site.worker()
            result = (site.s("gated", "a") | site.s("step", "b")).delay()
            site.wait_for("a")
            site.cancel(result)
            site.open("a")
            assert_canceled(result)
            assert site.drained_events() == ["a", "a-canceled"]
            environment = {"PYTHONPATH": str(code)}
            with Worker(site.url, tmp_path, name="old", cwd=code, environment=environment) as old:
                old.wait_ready()
                with pytest.raises(CancellationUnconfirmed) as raised:
                    cancel_workflow(site.client, "another")
            assert (raised.value.workers, raised.value.is_outdated) == (["old@test"], True)
            assert canceled_among(site.client, ["another"])
