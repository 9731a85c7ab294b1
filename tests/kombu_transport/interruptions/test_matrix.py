"""Interrupts real workers and nodes, with default timeouts, while every kind of task is running."""

import os
import signal
import time
from collections import Counter
from contextlib import contextmanager

import pytest
from celery import chord, group

from broker.wire.unique import UNIQUE
from kombu_transport.runtime.safe_settings import SAFE_SETTINGS
from tests.kombu_transport.interruptions.app import SINGLETON
from tests.kombu_transport.interruptions.site import WAIT_S, call, order

pytestmark = pytest.mark.slow


@contextmanager
def interruption(site, worker, what, how):
    cluster = site.cluster
    if what == "worker" and how == "suspend":
        os.killpg(worker.process.pid, signal.SIGSTOP)
        yield
        os.killpg(worker.process.pid, signal.SIGCONT)
    elif what == "worker":
        if how == "reset":
            site.cut()
        else:
            site.stall(requests=how != "drop-in", responses=how != "drop-out")
        yield
        site.restore()
    else:
        own = cluster.node(site.sessions(worker)[0]["node"])
        nodes = [each for each in cluster.nodes if each is not own] if what == "majority" else [own]
        for node in nodes:
            (cluster.pause if how == "suspend" else cluster.terminate)(node)
        yield
        for node in nodes:
            (cluster.resume if how == "suspend" else cluster.restart)(node)
        cluster.wait_ready()


def long(*values):
    return pytest.param(*values, marks=[pytest.mark.long, pytest.mark.timeout(900)])


# 11 s exceed `session_grace` and `request_timeout`, and 20 s also exceed `reconnect_timeout`.
@pytest.mark.parametrize(
    ("what", "how", "seconds", "nodes", "link", "pool", "results"),
    [
        ("worker", "drop", 20, 1, "plain", "prefork", "raftmq"),
        ("worker", "drop-in", 11, 3, "tls", "threads", "redis"),
        long("worker", "drop-out", 11, 1, "plain", "gevent", "redis"),
        ("worker", "suspend", 11, 3, "plain", "threads", "raftmq"),
        ("worker", "reset", 1, 1, "tls", "prefork", "raftmq"),
        ("node", "suspend", 11, 3, "plain", "prefork", "redis"),
        ("node", "restart", 1, 3, "tls", "gevent", "raftmq"),
        ("majority", "suspend", 20, 3, "tls", "gevent", "raftmq"),
        long("majority", "restart", 20, 3, "plain", "threads", "redis"),
        long("node", "suspend", 20, 1, "plain", "threads", "raftmq"),
        long("node", "restart", 20, 1, "tls", "prefork", "redis"),
        long("worker", "drop", 60, 3, "plain", "prefork", "raftmq"),
        long("worker", "drop", 60, 1, "tls", "gevent", "raftmq"),
        long("majority", "restart", 600, 3, "plain", "prefork", "raftmq"),
        long("node", "restart", 600, 1, "plain", "threads", "raftmq"),
    ],
    indirect=["results"],
)
def test_interruption_only_delays_tasks(site, what, how, seconds, nodes, link, pool, results):
    app = site.start(nodes, tls=link == "tls").producer()
    worker = site.worker(proxied=what == "worker", pool=pool, concurrency=12, arguments=("-E",))
    body = call(app, "early", "body").on_error(call(app, "early", "undo-body"))
    workflows = {
        "plain": call(app, "early", "plain", "during"),
        "after-early": order(app, "early", "early", "during"),
        "after-late": order(app, "late", "late", "during"),
        "after-long": order(app, "early", "long", "afterward"),
        "after-locked": order(app, SINGLETON, "locked", "during"),
        "unique": call(app, "unique", "unique", "afterward").set(headers={UNIQUE: "one"}),
        "sends": call(app, "then", "sends", "during", "send"),
        "retries": call(app, "then", "retries", "during", "retry"),
        "body": chord(
            [call(app, task, f"{task}-part", "during") for task in ("early", "late")], body, app=app
        ),
    }
    sent = {value: workflow.delay().id for value, workflow in workflows.items()}
    first = ["early", "late", "long", "locked", "early-part", "late-part"]
    site.wait_for(*first, "plain", "unique", "sends", "retries")
    (before,) = site.sessions(worker)

    with interruption(site, worker, what, how):
        site.release("during")
        time.sleep(seconds)
    site.wait_for("after-early")
    site.release("afterward")

    site.wait_for(*sent)
    assert [app.AsyncResult(id).get(timeout=WAIT_S) for id in sent.values()] == list(sent)
    site.wait_drained()
    assert site.runs() == Counter([*first, *sent, "sends-child", "retries"])
    assert before["id"] in [each["id"] for each in site.client.inspect("sessions")]
    assert app.control.ping(["w1@test"], timeout=WAIT_S)


@pytest.mark.parametrize(
    ("what", "how", "seconds"),
    [
        ("worker", "drop", 11),
        long("worker", "drop-in", 60),
        long("worker", "reset", 1),
        long("worker", "suspend", 20),
        long("majority", "restart", 20),
    ],
)
def test_busy_worker_with_recommended_settings_repeats_no_task(site, what, how, seconds):
    app = site.start(3).producer()
    # One task waits, so that work remains even if the interruption starts late.
    gates = {str(n): "during" if n == 100 else 0.01 for n in range(400)}
    sent = group([call(app, "late", *each) for each in gates.items()], app=app).delay()
    worker = site.worker(proxied=what == "worker", concurrency=2, settings=SAFE_SETTINGS)
    site.wait_for("100")
    with interruption(site, worker, what, how):
        site.release("during")
        time.sleep(seconds)
    site.wait_drained()
    assert sent.get(timeout=WAIT_S) == list(gates)
    assert site.runs() == Counter(list(gates))


@pytest.mark.smoke
def test_silent_worker_outlasts_session_grace(site):
    app = site.start().producer()
    site.worker(proxied=True, concurrency=2, options={"session_grace": 0.5, "silence_grace": 75})
    for task in ("early", "late"):
        order(app, task, task, "go").delay()
    site.wait_for("early", "late")
    site.worker("w2", pool="solo")
    site.stall()
    site.release("go")
    time.sleep(7)
    site.restore()
    site.wait_for("after-early", "after-late")
    site.wait_drained()
    assert site.runs() == Counter(["early", "late", "after-early", "after-late"])
