"""Tests that a chord is finished although its claim outlasts the usual wait, as after outages."""

import re
from collections import Counter

import pytest
from celery import chord
from celery.exceptions import Reject

from broker.client import Client
from broker.errors import DeadlineExceeded
from kombu_transport.errors import ResultsUnavailable
from kombu_transport.worker.outcome.unsent_steps import without_waiting_for_chords
from tests.kombu_transport.interruptions.site import WAIT_S, call
from tests.kombu_transport.interruptions.uncounted_part import FAULTS
from tests.support.cluster import eventually
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow

NO_RETRIES = {"retry_policy": {"max_retries": 0}}


def send_chord(site, part="part"):
    app = site.start().producer()
    body = call(app, "early", "body").on_error(call(app, "early", "undo"))
    return app, chord([call(app, "late", part)], body, app=app).delay()


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("pool", "stops"),
    [
        ("prefork", False),
        pytest.param("prefork", True, marks=pytest.mark.long),
        pytest.param("threads", True, marks=pytest.mark.long),
    ],
)
def test_part_is_not_acknowledged_while_another_session_has_the_claim(site, pool, stops):
    app, result = send_chord(site)
    key, id = app.backend.get_key_for_chord(result.parent.id), result.parent[0].id
    with Client(site.url()) as crashed:
        value = app.backend.encode([1, id, "SUCCESS", "part"]).encode()
        assert crashed.results.chord_part(key, f"{id}:0", value, index=0).claimed
        short = {"session_grace": 1, "silence_grace": 1}
        worker = site.worker(pool=pool, settings={"result_backend_transport_options": short})
        site.wait_for("part")
        if stops:
            assert worker.stop(WAIT_S) == 0
            site.worker("w2")
        else:
            eventually(lambda: "has claimed chord" in worker.log(), WAIT_S, "the warning")
    assert result.get(timeout=WAIT_S) == "body"
    site.wait_drained()
    assert site.runs() == Counter(part=1, body=1)


def test_outage_during_shutdown_requeues_last_part_without_failing_chord(site, monkeypatch):
    def give_up(*_):
        raise Reject(ResultsUnavailable("outage"), requeue=True) from DeadlineExceeded("outage")

    app, result = send_chord(site)
    key = app.backend.get_key_for_chord(result.parent.id)
    monkeypatch.setattr(app.backend, "_header_values", give_up)
    with pytest.raises(Reject):
        app.backend._finish(result.parent.id, key, call(app, "early").set(task_id=result.id), 1)
    assert result.state == "PENDING" and not site.client.results.chord_progress(key).ended


@pytest.mark.parametrize(("successor", "bodies"), [("ends", 0), ("restarts", 0), ("sends", 1)])
def test_worker_that_has_lost_the_claim_sends_no_body_without_values(site, successor, bodies):
    """A worker can be cut off between its claim and its reading of the values."""
    app, result = send_chord(site)
    key, id = app.backend.get_key_for_chord(result.parent.id), result.parent[0].id
    value = app.backend.encode([1, id, "SUCCESS", "part"]).encode()
    outdated = site.client.results.chord_part(key, f"{id}:0", value, index=0)
    if successor != "sends":
        site.client.results.chord_end(key)
    if successor == "restarts":
        site.client.results.chord_start(key, 1)
    body = app.signature("size").set(task_id=result.id)
    app.backend._end_chord(outdated, None, result.parent.id, key, body)
    assert (site.cluster.queue("celery").ready, result.state) == (1 + bodies, "PENDING")
    assert site.client.results.chord_progress(key).ended == (successor == "ends")


def test_worker_that_has_lost_the_claim_does_not_fail_a_chord_with_forgotten_results(site):
    app, result = send_chord(site)
    app.conf.result_chord_join_timeout = 0.1
    group_id, key = result.parent.id, app.backend.get_key_for_chord(result.parent.id)
    result.parent.save(app.backend)  # as for a header that contains groups
    outdated = site.client.results.chord_part(key, "part", b"", index=0)
    site.client.results.chord_end(key)
    app.backend._end_chord(outdated, None, group_id, key, call(app, "early").set(task_id=result.id))
    assert (site.cluster.queue("celery").ready, result.state) == (1, "PENDING")


def test_finalizer_fails_a_chord_whose_body_a_full_queue_rejects(site):
    app = site.start().producer(result_backend_transport_options=NO_RETRIES)
    site.client.set_policy("full", "^full$", {"max-length": 0, "overflow": "reject-publish"})
    body = call(app, "early", "body").set(queue="full")
    result = chord([call(app, "late", "part")], body, app=app).delay()
    key, id = app.backend.get_key_for_chord(result.parent.id), result.parent[0].id
    value = app.backend.encode([1, id, "SUCCESS", "part"]).encode()
    assert app.backend.ensured(lambda r: r.chord_part(key, f"{id}:0", value, index=0)).claimed
    with without_waiting_for_chords():
        app.backend._finish(result.parent.id, key, body.set(task_id=result.id), 1)
    assert result.state == "FAILURE" and site.client.results.chord_progress(key).ended


def send_blocked(app, shape):
    """Send a task that is killed, and return how often each task runs once `full` has space."""
    task, undo = call(app, "fatal", "x"), call(app, "undo", "full").set(queue="full")
    if shape == "time limit":
        task = call(app, "early", "x", "never").set(time_limit=1)
    if shape in ("errback", "time limit"):
        task.link_error(call(app, "undo", "first"))
        task.on_error(undo).delay()
        return Counter(["x", "undo-first", "undo-full"])
    if shape == "chord errback":
        chord([task], call(app, "early", "body").on_error(undo), app=app).delay()
        return Counter(["x", "undo-full"])
    part = call(app, "early charge", "x", "store and crash")
    chord([part], call(app, "early", "body").set(queue="full"), app=app).delay()
    return Counter(["x", "body"])


@pytest.mark.usefixtures("results")
@pytest.mark.parametrize(
    ("shape", "results"),
    [
        ("errback", "raftmq"),
        ("chord body", "raftmq"),
        long_case("time limit", "raftmq"),
        long_case("chord errback", "raftmq"),
        long_case("errback", "redis"),
        long_case("chord errback", "redis"),
    ],
    indirect=["results"],
)
def test_worker_keeps_running_tasks_while_its_finalizer_waits_for_a_full_queue(site, shape):
    app = site.start().producer()
    site.client.declare_queue("full", durable=True, arguments={})
    site.client.set_policy("full", "^full$", {"max-length": 1, "overflow": "reject-publish"})
    eventually(lambda: site.cluster.queue("full").policy, 10, "the policy")
    site.client.publish(b"filler", routing_key="full")
    worker = site.worker(settings={"worker_lost_wait": 0.1})
    runs = send_blocked(app, shape)
    eventually(lambda: "the queue is full" in worker.log(), WAIT_S, "the rejection")
    assert call(app, "early", "other").delay().get(timeout=WAIT_S) == "other"
    site.client.purge_queue("full")
    app.control.add_consumer("full")
    site.wait_for(*runs)
    site.wait_drained()
    assert site.runs() == runs + Counter(["other"])


@pytest.mark.long
def test_body_that_a_stopping_worker_cannot_send_is_sent_by_the_next(site):
    _, result = send_chord(site)
    site.release("hang-before-early")
    worker = site.worker(proxied=True, options={"session_grace": 1, "silence_grace": 1})
    site.wait_for("hanging")
    site.cut()
    worker.process.terminate()
    eventually(lambda: "Warm shutdown" in worker.log(), WAIT_S, "the shutdown")
    site.release("never")
    worker.process.wait(2 * WAIT_S)
    site.worker("w2")
    assert result.get(timeout=WAIT_S) == "body"
    site.wait_drained()
    assert site.runs() == Counter(part=1, hanging=1, body=1)


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS)
def test_chord_of_crashed_process_is_finished_after_a_temporary_error(site, fault):
    _, result = send_chord(site, fault)
    settings = {
        "imports": [f"{__package__}.uncounted_part"],
        "worker_lost_wait": 0.1,
        "result_backend_transport_options": NO_RETRIES,
    }
    worker = site.worker(settings=settings)
    assert result.get(timeout=WAIT_S) == "body"
    assert re.search(r"ERROR.*Cannot finalize task", worker.log())
    site.wait_drained()
    assert site.runs() == Counter([fault, "body"])


def test_sender_does_not_keep_the_claim_of_an_abandoned_chord_that_it_sends_again(site):
    app, result = send_chord(site)
    key, results = app.backend.get_key_for_chord(result.parent.id), site.client.results
    with Client(site.url()) as crashed:
        assert crashed.results.chord_part(key, "part", b"", index=0).claimed

    def restart():  # the shard releases the claim shortly after the session has ended
        app.backend.apply_chord((result.parent.id, []), None)
        return results.chord_progress(key).count == 0

    eventually(restart, WAIT_S, "the chord to restart")
    app.backend.set_chord_size(result.parent.id, 1)
    assert results.chord_part(key, "part", b"", index=0).claimed
