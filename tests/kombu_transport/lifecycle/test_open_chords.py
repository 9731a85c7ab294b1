"""Tests that a chord lives while a task leads to it, and fails once it has been abandoned."""

from __future__ import annotations

import threading
from datetime import date
from functools import partial

import pytest
from celery import Celery, chain, chord, group
from celery.exceptions import ChordError, Ignore

from broker import protocol as p
from broker.client.session import core
from broker.task_model.chord_keys import CHORD_KEY
from broker.wire.features import NEWEST
from broker.wire.results import ListChords
from kombu_transport.results.abandoned_chords import ChordSweep
from tests.kombu_transport.lifecycle.support import WAIT_S, define, echo
from tests.kombu_transport.results.support import Request
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


class Site:
    def __init__(self, app, client):
        self.app, self.client, self.ends, self.gate = app, client, {}, threading.Event()

        def ignore():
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

    def wait_for_parts(self, result, count):
        progress = partial(self.client.results.chord_progress, CHORD_KEY + result.parent.id)
        eventually(lambda: progress().count == count, WAIT_S, "the parts")

    def settle(self):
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


def test_abandoned_chord_fails_a_day_after_its_last_part(site, client, start_worker):
    start_worker()
    waiting = site.echo(2).set(queue="held")
    alive, dismissed = (site.send(name, site.echo(1), waiting.clone()) for name in "ab")
    empty = site.send("no part", site.ignore())
    site.wait_for_parts(dismissed, 1)
    site.settle()
    site.sweep(5)
    assert site.ends == {"no part": [ChordError]}
    client.call(partial(p.DismissTasks, keys=(p.task_key(dismissed.parent[1].id),)), None)
    site.sweep(2)
    assert "b" not in site.ends
    site.sweep(4)
    assert site.ends == {"no part": [ChordError], "b": [ChordError]}
    for result in (empty, dismissed):
        assert type(site.app.AsyncResult(result.id).result) is ChordError
    assert [key.endswith(alive.parent.id) for key in site.open_keys()] == [True, True]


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
