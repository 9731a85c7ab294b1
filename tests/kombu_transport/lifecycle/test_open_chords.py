"""Tests that a chord lives while a task leads to it, and fails once it has been abandoned."""

import threading
from contextlib import contextmanager
from datetime import date
from functools import partial

import pytest
from celery import Celery, chain, chord, group
from celery.exceptions import ChordError, Ignore
from kombu import Queue
from kombu.exceptions import OperationalError

from broker import protocol as p
from broker.actions.tasks.dismiss import DismissTasks
from broker.client import Client
from broker.client.session import core
from broker.tasks.model.chord_keys import CHORD_KEY
from broker.testing.celery_worker import running_worker
from broker.wire.features import NEWEST
from broker.wire.results import ListChords
from kombu_transport.results.abandoned_chords import ChordSweep
from kombu_transport.results.chord_watch import ChordWatch
from tests.end_to_end.storage.disks import restored, resume
from tests.kombu_transport.lifecycle.support import WAIT_S, define, echo
from tests.kombu_transport.results.support import Request
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq

pytestmark = pytest.mark.slow


class Site:
    def __init__(self, app, client):
        self.app, self.client, self.ends, self.gate = app, client, {}, threading.Event()

        def ignore(*_):
            raise Ignore

        def body(values, name):
            self.ends.setdefault(name, []).append(values)

        def errback(request, error, traceback, name):
            body(type(error), name)

        self.echo = define(app, echo).s
        self.ignore = define(app, ignore, "ignore").s
        self._body = define(app, body, "body").s
        self._errback = define(app, errback, "errback").s

    def send(self, name, *header):
        return chord(header, self._body(name).on_error(self._errback(name=name)))()

    def held(self):
        return self.echo(2).set(queue="held")

    def assert_quiet_end(self, *results):
        assert self.open_keys()
        self.sweep(6)
        assert self.ends == {} and self.open_keys() == []
        assert {self.app.AsyncResult(each.id).state for each in results} <= {"PENDING"}

    def settle(self):
        for _ in range(2):  # for the tasks that the first ones send
            self.echo().delay().get(timeout=WAIT_S)
        is_busy = lambda: self.client.browse("celery", "checked_out").messages  # noqa: E731
        eventually(lambda: not is_busy(), WAIT_S, "the acknowledgements")

    def sweep(self, times=1):
        """Sweep without waiting, as if half a day had passed each time."""
        for _ in range(times):
            ChordSweep(self.app.backend)._run()

    def open_keys(self):
        shards = range(1, 1 + self.client.call(ListChords, None)[2])
        pages = (self.client.call(partial(ListChords, shard=each), None) for each in shards)
        return [key for page in pages for key in page[0]]


@pytest.fixture
def site(app, client):
    site = Site(app, client)
    yield site
    site.gate.set()


@pytest.mark.timing
def test_chord_outlives_its_results_while_a_task_leads_to_it(site, app, client, start_worker):
    app.conf.update(result_expires=1, accept_content=["json", "pickle"])

    def poll(task):
        if not site.gate.is_set():
            raise task.retry(countdown=0.05)
        return 2

    def run():
        site.gate.wait(WAIT_S)
        return 2

    def replace(task):
        return task.replace(held() | site.echo())

    def held(**options):
        return site.echo(2).set(queue="held", **options)

    polling = define(app, poll, "poll", bind=True, max_retries=None)
    running = define(app, run, "running")
    replaced = define(app, replace, "replaced", bind=True)
    parts = {
        "queued": (held(), 2),
        "delayed": (site.echo(2).set(countdown=3600), 2),
        "running": (running.s(), 2),
        "retrying": (polling.s(), 2),
        "replaced": (replaced.s(), 2),
        "chain": (chain(held(), site.echo(), site.echo()), 2),
        "opaque": (chain(held(serializer="pickle", compression="zlib"), site.echo()), 2),
        "inner chord": (chord([site.echo(3), held()], site.echo()), [3, 2]),
        "later chord": (chain(held(), chord([site.echo(), site.echo()], site.echo())), [2, 2]),
        "later group": (chain(held(), group(site.echo(), site.echo())), [2, 2]),
    }
    start_worker(pool="threads", concurrency=3)
    for name, (part, _) in parts.items():
        site.send(name, site.echo(1), part)
    for name in ("abandoned", "abandoned later"):  # so that the others are older than that takes
        site.send(name, site.echo(1), site.ignore())
        eventually(lambda name=name: name in site.ends, WAIT_S, "the errback")
    assert site.ends == {"abandoned": [ChordError], "abandoned later": [ChordError]}
    site.ends.clear()
    site.gate.set()
    client.wake_messages("celery", [m.id for m in client.browse("celery", "scheduled").messages])
    app.control.add_consumer("held")
    eventually(lambda: len(site.ends) == len(parts), WAIT_S, "the bodies")
    assert site.ends == {name: [[1, value]] for name, (_, value) in parts.items()}
    eventually(lambda: not site.open_keys(), WAIT_S, "the end of the watches")


def test_abandoned_chord_fails_a_day_after_its_last_part(site, app, start_worker):
    def hook(*_):
        raise Ignore

    early = define(app, echo, "early", before_start=hook).s
    start_worker()
    parts = {
        "part": site.ignore(),
        "hook": early(1),
        "chain": chain(site.ignore(), site.echo(), site.echo()),
        "inner chord": chord([site.echo(3), site.ignore()], site.echo()),
        "later chord": chain(site.ignore(), chord([site.echo(), site.echo()], site.echo())),
        "later group": chain(site.ignore(), group(site.echo(), site.echo())),
        "group": group(site.ignore(), site.ignore()),
    }
    alive = site.send("alive", site.ignore(), site.held())
    results = [site.send(name, site.echo(1), part) for name, part in parts.items()]
    results.append(site.send("no part", site.ignore()))
    site.settle()
    site.sweep(2)
    assert site.ends == {}
    site.sweep()
    assert site.ends == {name: [ChordError] for name in (*parts, "no part")}
    for result in results:
        assert type(app.AsyncResult(result.id).result) is ChordError
    site.sweep(3)
    assert [key.endswith(alive.parent.id) for key in site.open_keys()] == [True]


def test_dismissed_part_never_leads_to_errbacks(site, app, client, start_worker):
    def replace(task):
        return task.replace(site.held())

    def resend(task):
        task.signature_from_request().apply_async(queue="held")
        raise Ignore

    replaced, resent = (define(app, f, f.__name__, bind=True).s for f in (replace, resend))
    start_worker()
    results = [
        site.send("whole", site.held(), site.held()),
        site.send("rest", site.echo(1), site.held()),
        site.send("beside an ignored part", site.ignore(), site.held()),
        site.send("chain", site.echo(1), chain(site.held(), site.echo())),
        site.send("inner", site.echo(1), chord([site.ignore(), site.held()], site.echo())),
        site.send("replaced", site.echo(1), replaced()),
        site.send("resent", site.echo(1), resent()),
    ]
    site.settle()
    ids = tuple(message.task_id for message in client.browse("held").messages)
    assert DismissTasks(task_ids=ids, force=True).act(client).removed == 8
    site.assert_quiet_end(*results)


@pytest.mark.parametrize("sent", [0, 1, 2])
def test_chord_whose_send_raised_calls_no_errbacks(site, app, client, start_worker, sent):
    arguments = {"x-max-length": 1, "x-overflow": "reject-publish"}
    full = Queue("full", queue_arguments=arguments)
    start_worker()
    site.echo(0).apply_async(queue=full)
    header = [*[site.ignore(), site.echo(1)][:sent], site.echo(2).set(queue=full, retry=False)]
    with pytest.raises(OperationalError):
        site.send("rejected", *header)
    site.settle()
    site.assert_quiet_end()


def test_ignored_part_that_was_dealt_with_calls_no_errbacks(site, app, url, tmp_path, start_worker):
    app.conf.result_extended = True  # from which a retry is rebuilt

    def second_time(task):
        if not site.gate.is_set():
            task.update_state(state="FAILURE", meta=ValueError())
            raise Ignore

    flaky = define(app, second_time, "flaky", bind=True).s
    start_worker()
    stored, retried, body = (site.send(name, site.echo(1), flaky()) for name in "abc")
    step = site.send("d", site.echo(1), chain(flaky(), site.echo()))
    site.settle()
    site.gate.set()
    app.backend.mark_as_done(stored.parent[1].id, 2)
    app.backend.mark_as_done(body.id, 3)
    for task in (retried.parent[1], step.parent[1].parent):
        options = "--force", "--yes", "--url", url
        done = raftmq("task", "retry", task.id, *options, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
    site.settle()
    site.sweep()
    stored.parent[1].forget()
    body.forget()
    site.assert_quiet_end(stored, retried, body, step)


def test_restored_chord_calls_no_errbacks(tmp_path):
    """Another process may have completed its ignored part after the backup."""

    @contextmanager
    def site_of(cluster):
        cluster.wait_ready()
        with (
            Celery(
                "lifecycle", broker=cluster.url, backend=cluster.url, set_as_current=False
            ) as app,
            Client(cluster.url) as client,
        ):
            yield Site(app, client)
            app.backend.client.close()

    with Cluster(tmp_path / "old", 1, shards=4) as cluster, site_of(cluster) as site:
        with running_worker(site.app):
            site.send("a", site.echo(1), site.ignore())
            site.settle()
        assert raftmq("backup", "backup", "--url", cluster.url, cwd=tmp_path).returncode == 0
        site.sweep(3)
        assert site.ends == {"a": [ChordError]}
    with restored(tmp_path / "backup", tmp_path / "new", 1) as cluster, site_of(cluster) as site:
        resume(cluster)
        site.assert_quiet_end()


def test_watch_expires_unless_a_worker_renews_it(site, app, client):
    """Workers of 0.5.0 end a chord, but neither sweep nor delete its watch."""
    app.conf.result_expires = 1
    finished = site.send("finished", site.held())
    client.results.chord_end(CHORD_KEY + finished.parent.id)
    assert len(site.open_keys()) == 1
    eventually(lambda: not site.open_keys(), WAIT_S, "the expiry")


def test_part_lifts_the_expiry_that_an_older_worker_has_set(site, app, client, start_worker):
    app.conf.result_expires = 1
    results, key, body = client.results, CHORD_KEY + "g", site._body("a").set(raftmq_chord_send="w")
    results.chord_start(key, 3)
    results.chord_part(
        key, "old", app.backend.encode_part(key, "old", "SUCCESS", 0), index=0, ttl=2
    )
    app.backend.on_chord_part_return(Request("g", 1, body), "SUCCESS", 1)
    results.put("clock", b"", ttl=2)
    eventually(lambda: results.get("clock") is None, WAIT_S, "the old expiry")
    app.backend.on_chord_part_return(Request("g", 2, body), "SUCCESS", 2)
    start_worker()
    eventually(lambda: site.ends, WAIT_S, "the body")
    assert site.ends == {"a": [[0, 1, 2]]}
    eventually(lambda: results.chord_progress(key) is None, WAIT_S, "the end of the tombstone")


def test_tombstone_of_an_abandoned_chord_expires(site, app, client, start_worker):
    app.conf.result_expires = 1
    start_worker()
    failed = site.send("a", site.echo(1), site.ignore())
    deleted = site.send("b", site.echo(1), site.held())
    site.settle()
    client.delete_queue("held")
    for result in (failed, deleted):
        progress = partial(client.results.chord_progress, CHORD_KEY + result.parent.id)
        eventually(lambda progress=progress: progress() is None, WAIT_S, "the expiry")
    assert site.ends == {"a": [ChordError]}


def test_chord_that_outlived_its_watch_is_still_deleted(site, app, client, start_worker):
    start_worker()
    result = site.send("a", site.echo(1), site.held())
    site.settle()
    ChordWatch(app.backend, CHORD_KEY + result.parent.id).delete()
    client.delete_queue("held")
    site.assert_quiet_end(result)


def test_body_never_gets_nested_values_without_their_layout(site, app, client, start_worker):
    result = site.send("a", site.echo(1), chain(site.echo(2), group(site.echo(), site.echo())))
    ChordWatch(app.backend, CHORD_KEY + result.parent.id).delete()
    assert client.results.delete(app.backend.get_key_for_group(result.parent.id))
    start_worker()
    eventually(lambda: site.ends, WAIT_S, "the end")
    assert site.ends == {"a": [ChordError]}


def test_part_that_is_counted_elsewhere_postpones_the_failure(site, app, start_worker):
    start_worker()
    result = site.send("a", site.ignore(), site.ignore())
    site.settle()
    body = site._body("a")
    for index in range(2):
        site.sweep(2)
        app.backend.on_chord_part_return(Request(result.parent.id, index, body), "SUCCESS", index)
    eventually(lambda: site.ends, WAIT_S, "the body")
    site.sweep(3)
    assert site.ends == {"a": [[0, 1]]}
    eventually(lambda: not site.open_keys(), WAIT_S, "the end of the watch")


def test_errback_keeps_its_tenant_and_arguments(site, app, client, start_worker):
    tenant = ["acme"]
    app.conf.accept_content = ["json", "pickle"]
    app.conf.raftmq_scope = lambda: tenant[0]
    start_worker()
    errback = site.echo({date(2027, 1, 1)}).set(immutable=True, queue="held", serializer="pickle")
    chord([site.ignore().set(serializer="pickle")], site.echo().on_error(errback))()
    tenant[0] = None
    site.settle()
    site.sweep(3)
    (message,) = client.browse("held").messages
    assert message.headers["raftmq_scope"] == "acme" and "2027" in message.headers["argsrepr"]


def test_chord_of_another_virtual_host_is_left_to_its_workers(site, url):
    with Celery(broker=f"{url}-other", backend=url, set_as_current=False) as other:
        result = chord([other.signature("a")], other.signature("b"), app=other)()
        site.sweep(3)
        assert not site.client.results.chord_progress(CHORD_KEY + result.parent.id).ended


def test_broker_error_is_not_taken_for_another_broker(site, app, url):
    app.conf.broker_read_url = "missing://"
    with pytest.raises(KeyError):
        site.send("early", site.held())
    app.conf.broker_read_url = url
    site.send("late", site.held())
    assert app.backend._open_ttl() == 0
    assert any(key.startswith(app.backend.watch_prefix) for key in site.open_keys())


def test_chord_stays_open_while_the_cluster_cannot_scan(site, app, monkeypatch):
    monkeypatch.setitem(core._REQUIRED_FEATURE, p.ScanChords, NEWEST + 1)
    monkeypatch.setattr(core, "NEWEST", NEWEST + 1)
    site.send("a", site.echo())
    site.client.purge_queue("celery")
    for _ in range(3):
        (sweep := ChordSweep(app.backend)).run_if_due()
        assert site.client.results.delete(sweep._turn_key)
    assert len(site.open_keys()) == 1 and site.ends == {}


def test_count_of_a_part_that_outlived_its_chord_is_deleted(site, app):
    body = site.echo().set(raftmq_chord_send="w1")
    app.backend.on_chord_part_return(Request("g", 0, body), "SUCCESS", 0)
    assert site.open_keys() == [CHORD_KEY + "g"]
    site.sweep(3)
    assert site.open_keys() == [] and site.ends == {}
