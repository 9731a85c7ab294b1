"""Tests `delay()` while its process cannot reach the cluster."""

import os
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress

import pytest
from celery import chord, group, signals

from broker.wire.placement import shard_of
from kombu_transport import publish_together
from kombu_transport.errors import MaybeQueued, NotQueued, ResultsUnavailable
from tests.kombu_transport.interruptions.site import WAIT_S, call
from tests.support.cluster import eventually
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow

DEADLINE_S = 3


def send_together(app):
    with publish_together(app):
        for number in range(3):
            call(app, "early", number).delay()


SENDERS = {
    "task": (lambda app: app.send_task("early", task_id="reused"), 1),
    "group": (lambda app: group([call(app, "early", n) for n in range(3)], app=app).delay(), 3),
    "block": (send_together, 3),
}


def queued(site):
    return site.cluster.queue("celery").ready


def is_accepted(app, **options):
    with suppress(NotQueued):
        return app.send_task("early", **options)


def end_other_sessions(site):
    for each in site.client.inspect("sessions"):
        if each["id"] != site.client.session:
            site.end_session(each["id"])


@pytest.mark.smoke
@pytest.mark.parametrize("lost", ["requests", "responses"])
@pytest.mark.parametrize("kind", SENDERS)
def test_call_that_outlives_its_session_queues_once(site, kind, lost):
    app, (send, count) = site.start().producer(proxied=True), SENDERS[kind]
    send(app)
    site.stall(requests=lost == "requests")
    with ThreadPoolExecutor() as threads:
        sending = threads.submit(send, app)
        if lost == "responses":
            eventually(lambda: queued(site) == 2 * count, WAIT_S, "the first attempt")
        end_other_sessions(site)
        site.cut()  # discards the confirms
        site.restore()
        sending.result(WAIT_S)
    assert queued(site) == 2 * count


@pytest.mark.parametrize("action", ["return", "retry", "replace", "send", "chord"])
def test_follow_up_that_outlives_its_session_queues_once(site, action):
    app = site.start().producer()
    site.results = site.url()  # only the broker connections are interrupted
    # A run that can be lost stores its replacement first, and that write would be interrupted.
    is_late = action == "replace"
    settings = {"task_acks_late": is_late, "task_reject_on_worker_lost": is_late}
    worker = site.worker(proxied=True, queue="first", settings=settings)
    call(app, "then", "warm", "", "send").apply_async(queue="first").get(timeout=WAIT_S)
    eventually(lambda: not site.cluster.queue("first").checked_out, WAIT_S, "the warm-up to settle")
    task = call(app, "then", "one", "go", action).set(queue="first")
    workflows = {
        "return": task | app.signature("after"),
        "chord": chord([task], app.signature("after"), app=app),
    }
    workflows.get(action, task).delay()
    site.wait_for("one")
    site.stall(requests=False)
    site.release("go")
    if action != "retry":  # its queue is not declared yet, so that request is interrupted
        eventually(lambda: queued(site) == 2, WAIT_S, "the first attempt")
    for each in site.client.inspect("sessions"):
        if int(each["client"]["pid"]) not in (worker.process.pid, os.getpid()):
            site.end_session(each["id"])
    site.cut()  # discards the confirms
    site.restore()
    eventually(lambda: not site.cluster.queue("first").checked_out, WAIT_S, "the task to finish")
    assert (queued(site), site.runs()["one"]) == ((1, 2) if action == "retry" else (2, 1))


def test_block_keeps_its_session_while_application_works(site):
    app = site.start().producer(proxied=True)
    app.send_task("early")
    with publish_together(app):
        site.stall()
        app.send_task("early")
        time.sleep(20)  # beyond `reconnect_timeout`
        site.cut()
        site.restore()
    assert queued(site) == 2


@pytest.mark.timing
@pytest.mark.parametrize("fault", ["pause", long_case("kill")])
def test_calls_fail_fast_after_first_deadline_and_recover(site, fault):
    app = site.start(3).producer(
        broker_transport_options={"publish_timeout": DEADLINE_S},
        result_backend_transport_options={"request_timeout": DEADLINE_S},
    )
    first, cluster = app.send_task("early"), site.cluster
    for node in ("n2", "n3"):
        getattr(cluster, fault)(node)

    def request(_):
        with pytest.raises((MaybeQueued, NotQueued)) as raised:
            app.send_task("early")
        return raised.type

    with ThreadPoolExecutor(8) as threads:
        began = time.monotonic()
        assert set(threads.map(request, range(8))) == {MaybeQueued, NotQueued}
        assert DEADLINE_S <= time.monotonic() - began < DEADLINE_S + 4
        began = time.monotonic()
        assert set(threads.map(request, range(40))) == {NotQueued}
        header = [call(app, "early", 1)] * 2
        for workflow in (group(header, app=app), chord(header, header[0], app=app)):
            with pytest.raises(NotQueued):
                workflow.delay()
        with pytest.raises(ResultsUnavailable):
            first.ready()
        assert time.monotonic() - began < DEADLINE_S

        patient = threads.submit(app.send_task, "early", retry_policy={"max_retries": None})
        workflow = chord([call(app, "early", 1)], call(app, "early", 2), app=app)
        patient_chord = threads.submit(workflow.apply_async, retry_policy={"max_retries": None})
        assert not wait([patient, patient_chord], 0.5).done
        for node in ("n2", "n3"):
            (cluster.resume if fault == "pause" else cluster.restart)(node)
        patient.result(WAIT_S)
        patient_chord.result(WAIT_S)
    eventually(lambda: is_accepted(app), WAIT_S, "calls to succeed again")
    assert queued(site) in (4, 5)


@pytest.mark.timing
@pytest.mark.parametrize("inspects", [False, long_case(True)])
def test_call_keeps_its_deadline_on_a_connection_that_has_pinged_workers(site, inspects):
    app = site.start().producer(broker_transport_options={"publish_timeout": DEADLINE_S})
    if inspects:
        app.control.inspect(timeout=0.1).active()
    else:
        app.control.ping(timeout=0.1)
    app.send_task("early")
    site.cluster.kill("n1")
    began = time.monotonic()
    with pytest.raises((MaybeQueued, NotQueued)):
        app.send_task("early")
    assert time.monotonic() - began < DEADLINE_S + 4


@pytest.mark.timing
def test_unavailable_shard_does_not_fail_other_queues(site):
    site.start(5, shards=6)
    app = site.producer(broker_transport_options={"publish_timeout": DEADLINE_S})
    cluster, names = site.cluster, {1 + shard_of("/", f"q{n}", 5): f"q{n}" for n in range(50)}
    hosted = {
        node.id: {each.shard for each in cluster.status(node).shards} for node in cluster.nodes
    }
    victims = [id for id in hosted if 1 in hosted[id]][-2:]
    healthy = next(names[n] for n in names if not all(n in hosted[id] for id in victims))
    for id in victims:
        cluster.kill(id)
    app.send_task("early", queue=healthy, retry_policy={"max_retries": None})
    with pytest.raises((MaybeQueued, NotQueued)):
        app.send_task("early", queue=names[1])
    began = time.monotonic()
    assert not is_accepted(app, queue=names[1])
    assert time.monotonic() - began < DEADLINE_S
    assert is_accepted(app, queue=healthy)
    cluster.restart(victims[0])
    eventually(lambda: is_accepted(app, queue=names[1]), WAIT_S, "the shard to return")


def test_beat_waits_beyond_deadline(site):
    app = site.start().producer(proxied=True, broker_transport_options={"publish_timeout": 0.5})

    def run_beat():
        signals.beat_init.send(None)
        app.send_task("early")

    site.cut()
    assert not is_accepted(app)
    with ThreadPoolExecutor() as threads:
        sending = threads.submit(run_beat)
        time.sleep(2)
        site.restore()
        sending.result(WAIT_S)
    assert queued(site) == 1
