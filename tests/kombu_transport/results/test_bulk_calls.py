"""Tests that calls on many results wait once per batch, and otherwise behave as in Celery."""

import uuid
from contextlib import closing, contextmanager
from itertools import groupby
from types import SimpleNamespace

import pytest
from celery import Celery, states
from celery.result import AsyncResult, EagerResult, GroupResult, ResultSet
from celery.worker import control

from broker.client.results import WRITES_PER_BATCH, Asked, Results
from kombu_transport.errors import ResultsUnavailable
from kombu_transport.results import removed_tasks
from kombu_transport.results.backend import RaftMQBackend
from kombu_transport.results.bulk_revoke import TASKS_PER_BATCH
from kombu_transport.results.chord_repair import ChordRepair
from kombu_transport.worker.cancellation import noting_revocations
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow


@contextmanager
def app_of(cluster, **options):
    with Celery(broker=cluster.url, backend=cluster.url, set_as_current=False) as app:
        app.conf.result_backend_transport_options = options
        with closing(app.backend.client):
            yield app


@pytest.fixture(scope="module")
def app(single):
    with app_of(single) as app:
        yield app


def finished(app, count, kind=AsyncResult, **options):
    results = [kind(uuid.uuid4().hex, app=app, **options) for _ in range(count)]
    with app.backend._writer:
        for each in results:
            app.backend.store_result(each.id, "value", states.SUCCESS)
    return results


def stored(app, results):
    values = app.backend.mget(app.backend.get_key_for_task(each.id) for each in results)
    return [each for each, value in zip(results, values, strict=True) if value]


def batches_of(call):
    """Return the number of writes that a call sends before each wait. It must await them all."""
    events = []

    def record(owner, name, *added):
        method = getattr(owner, name)
        patch.setattr(owner, name, lambda *a, **k: events.extend(added) or method(*a, **k))

    with pytest.MonkeyPatch.context() as patch:
        record(Results, "_submit", "send")
        record(Asked, "wait", "wait")
        record(Results, "delete", "send", "wait")
        record(Results, "put", "send", "wait")
        call()
    assert events.count("send") == events.count("wait")
    return [len(list(run)) for event, run in groupby(events) if event == "send"]


def test_large_restored_group_is_forgotten_in_batches(app):
    app.GroupResult("large", finished(app, 8 * WRITES_PER_BATCH + 1)).save()
    group = GroupResult.restore("large", app=app)
    assert group.successful()
    assert batches_of(group.forget) == [WRITES_PER_BATCH] * 8 + [1]
    assert not stored(app, group)
    assert group[0].state == group[-1].state == states.PENDING


def test_nested_groups_and_parents_of_tasks_share_a_batch(app):
    first, parent_of_group = finished(app, 2)
    header = app.GroupResult("header", finished(app, 3, parent=first), parent=parent_of_group)
    bodies, inner = finished(app, 2, parent=header), ResultSet(finished(app, 4))
    assert batches_of(ResultSet([*bodies, inner, ResultSet([], app=app)]).forget) == [10]
    assert stored(app, [first, parent_of_group, *header, *bodies, *inner]) == [parent_of_group]


def test_chord_forgets_its_header_in_one_batch(app):
    (body,) = finished(app, 1, parent=ResultSet(finished(app, 5)))
    assert batches_of(body.forget) == [5, 1]


def test_result_can_be_forgotten_again_after_its_group(app):
    group = ResultSet(finished(app, 2))
    group.forget()
    app.backend.store_result(group[0].id, "again", states.SUCCESS)
    group[0].forget()
    assert not stored(app, group)


def test_overriding_results_decide_when_they_are_deleted(app):
    seen = []

    class Archived(AsyncResult):
        def forget(self):
            seen.append(self.result)
            super().forget()
            seen.append(self.result)

    class Kept(ResultSet):
        def forget(self):
            pass

    class Delegating(ResultSet):
        def forget(self):
            super().forget()
            seen.append(stored(app, self))

    kept, delegating = Kept(finished(app, 2)), Delegating(finished(app, 3))
    group = ResultSet([*finished(app, 2), *finished(app, 1, Archived), kept, delegating])
    assert batches_of(group.forget) == [2, 1, 3]
    assert seen == ["value", None, []]
    assert stored(app, kept) == kept.results


@pytest.mark.parametrize("method", ["forget", "_forget", "delete"])
def test_overriding_backend_sees_each_deletion(app, single, method):
    remaining = []

    def override(self, name):
        remaining.append(len(stored(app, members)))
        getattr(RaftMQBackend, method)(self, name)

    backend = type("Custom", (RaftMQBackend,), {method: override})(app, single.url)
    members = finished(app, 3, backend=backend)
    ResultSet(members).forget()
    assert remaining == [3, 2, 1]


def test_members_on_other_backends_are_left_to_celery(app):
    other = Celery(backend="cache+memory://", set_as_current=False)
    namesake, *ours = finished(app, 3)
    other.backend.store_result(namesake.id, 1, states.SUCCESS)
    foreign = other.AsyncResult(namesake.id)
    ResultSet([*ours, foreign, EagerResult("eager", 1, states.SUCCESS)]).forget()
    assert foreign.state == states.PENDING
    assert stored(app, [namesake, *ours]) == [namesake]


def test_forget_survives_loss_of_leader(tmp_path, monkeypatch):
    with Cluster(tmp_path) as cluster:
        cluster.wait_ready()
        with app_of(cluster) as app:
            group = ResultSet(finished(app, 3 * WRITES_PER_BATCH))
            leader, submit, sent = cluster.leader_of(1), Results._submit, []

            def submit_and_kill(*args):
                sent.append(submit(*args))
                if len(sent) == WRITES_PER_BATCH + 1:
                    cluster.pause(leader)  # so that it dies with deletions in flight
                elif len(sent) == 2 * WRITES_PER_BATCH:
                    cluster.kill(leader)
                return sent[-1]

            monkeypatch.setattr(Results, "_submit", submit_and_kill)
            group.forget()
            assert all(each.done for each in sent) and not leader.running
            for node in cluster.running:
                cluster.kill(node)
            for node in cluster.nodes:
                cluster.restart(node)
            cluster.wait_ready()
            assert not stored(app, group)


def test_forget_raises_in_outage(tmp_path):
    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.wait_ready()
        with app_of(cluster, request_timeout=0.5) as app:
            app.backend.client.open(30)
            cluster.kill(cluster.nodes[0])
            with pytest.raises(ResultsUnavailable):
                ResultSet([app.AsyncResult(str(n)) for n in range(2000)]).forget()
            cluster.restart(cluster.nodes[0])  # or else closing the client waits for it


def test_chord_repair_withdraws_offers_in_one_batch(app):
    repair, ids = ChordRepair(app.backend, uuid.uuid4().hex), ["a", "b", "c"]
    for id in ids:
        repair.offer(id, 1, 60.0)
    assert batches_of(lambda: repair.withdraw(ids[1:])) == [2]
    assert list(repair.offers(ids)) == ["a"]


def test_wait_for_revoked_group_stores_states_in_one_batch(app, monkeypatch):
    monkeypatch.setattr(removed_tasks, "CHECK_S", 0.0)
    monkeypatch.setattr(removed_tasks, "TIMEOUT_S", 30.0)
    group = ResultSet([app.send_task("work", queue="revoked-in-bulk") for _ in range(5)])
    group.revoke()
    check = removed_tasks.RemovedTaskCheck()
    check(app.backend, group)
    assert batches_of(lambda: check(app.backend, group)) == [5]
    assert stored(app, group) == group.results


@pytest.mark.parametrize("invalid", [[], ["x" * 1000]])
def test_worker_revokes_list_in_batches_and_keeps_other_states(app, invalid):
    ids = [uuid.uuid4().hex for _ in range(4 * TASKS_PER_BATCH)]
    app.backend.mark_as_failure(ids[0], ValueError())
    app.backend.store_result(ids[1], None, "PROGRESS")
    revoke = noting_revocations(control.revoke, None)
    batches = batches_of(lambda: revoke(SimpleNamespace(app=app), ids + invalid))
    assert invalid or len(batches) == 4
    found = [app.backend.get_state(id) for id in ids]
    assert found == [states.FAILURE, "PROGRESS", *[states.REVOKED] * (len(ids) - 2)]
