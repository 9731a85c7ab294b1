"""Tests that a workflow fails with the real reason if the cluster rejects it permanently.

Each worker has one process, so a task that retried endlessly would also block the later tests.
"""

import uuid
from contextlib import contextmanager
from functools import partial

import amqp
import pytest
from celery import Celery, chord, group
from kombu import Producer
from kombu.exceptions import OperationalError

from broker.client import Client
from broker.errors import ResourceExhausted
from tests.kombu_transport.lifecycle.backends import backend_settings
from tests.kombu_transport.lifecycle.support import WAIT_S, lose_next_task
from tests.kombu_transport.subprocesses import line_process
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq

pytestmark = pytest.mark.slow

LIMIT = 50_000
PARTS_MAX = 4
TOO_LARGE = rf"has \d+ bytes; the limit is {LIMIT} \(--body-bytes-max\)"
APP = "tests.kombu_transport.worker.oversized_app"
SHARED = "tests.support.results_app."


@contextmanager
def app_with_worker(url, folder, backend="raftmq"):
    with backend_settings(backend, url, folder) as settings, Celery(set_as_current=False) as app:
        settings["task_default_queue"] = backend
        app.conf.update(settings)
        with Worker(
            url, folder, name=backend, queue=backend, application=APP, configuration=settings
        ) as worker:
            worker.wait_ready()
            yield app
        app.backend.client.close()


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    limits = {
        "RAFTMQ_BODY_BYTES_MAX": str(LIMIT),
        "RAFTMQ_PARTS_PER_CHORD_MAX": str(PARTS_MAX),
        "RAFTMQ_KEY_BYTES_MAX": "200",
    }
    with Cluster(tmp_path_factory.mktemp("single"), nodes=1, settings=limits) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture(scope="module")
def app(single, tmp_path_factory):
    with app_with_worker(single.url, tmp_path_factory.mktemp("worker")) as app:
        yield app


@pytest.fixture
def call(app):
    return calls_of(app)


@pytest.fixture
def client(single):
    with Client(single.url) as client:
        yield client


def calls_of(app):
    return lambda name, *args, **options: app.signature(name, args, **options)


def assert_fails(result, reason=TOO_LARGE):
    result = result.app.AsyncResult(result.id)  # ignore the errors of its parents
    with pytest.raises(Exception, match=reason):
        result.get(timeout=WAIT_S)
    assert result.state == "FAILURE"


def chord_of(call, parts, size, task="produce", **options):
    return chord([call(task, size, **options) for _ in range(parts)], call("count"))


OVERSIZED = {
    "chord body": lambda call: chord_of(call, 2, LIMIT // 2),
    "chord body after early ack": lambda call: chord_of(call, 2, LIMIT // 2, "produce_early"),
    "chord body with time limit": lambda call: chord_of(call, 2, LIMIT // 2, time_limit=20),
    "chord part": lambda call: chord_of(call, 2, LIMIT, ignore_result=True),
    "chain step": lambda call: call("produce", LIMIT) | call("count") | call("produce"),
    "group": lambda call: (
        call("produce", LIMIT) | group(call("count"), call("count")) | call("count")
    ),
    "callback": lambda call: call("produce", LIMIT, link=call("count")),
    "retry": lambda call: call("retry", LIMIT),
    "replacement": lambda call: call("replace", LIMIT),
}


@pytest.mark.parametrize("name", OVERSIZED)
def test_oversized_follow_up_fails_workflow(call, name):
    assert_fails(OVERSIZED[name](call).delay())


def test_oversized_follow_up_fails_workflow_with_redis_backend(single, tmp_path):
    with app_with_worker(single.url, tmp_path, "redis") as app:
        for name in ("chord body", "chain step", "retry"):
            assert_fails(OVERSIZED[name](calls_of(app)).delay())


def test_timeline_explains_oversized_chord_body(call, single, tmp_path):
    assert_fails(result := OVERSIZED["chord body"](call).delay())
    show = partial(raftmq, "task", "show", result.id, "--url", single.url, cwd=tmp_path)
    sentence = "The chord body count could not be sent: ChordError"
    eventually(lambda: sentence in " ".join(show().stdout.split()), WAIT_S, "the reason")


def test_oversized_chain_step_calls_errback(call, tmp_path):
    errback = call(SHARED + "note_failure", kwargs={"path": str(path := tmp_path / "errors")})
    assert_fails((call("produce", LIMIT) | call("count")).apply_async(link_error=errback))
    assert call("produce", 1).delay().get(timeout=WAIT_S) == "x"
    (line,) = path.read_text().splitlines()
    assert "--body-bytes-max" in line


def test_follow_up_for_unusable_queue_fails_task(call, client):
    client.declare_queue("private", exclusive=True)
    assert_fails(call("forward", "private").delay(), "RESOURCE_LOCKED")
    assert_fails(call("forward", "missing").delay(no_declare=True), "no queue matches")


def test_oversized_exception_fails_task_and_chord(call):
    result = chord_of(call, 2, LIMIT, "fail").delay()
    assert_fails(result)
    assert_fails(result.parent.results[0])


def test_failure_is_stored_without_oversized_arguments(call):
    assert_fails(call("fail", 3, "y" * LIMIT, compression="zlib").delay(), "^'xxx'$")


@pytest.mark.parametrize("task", ["produce", "produce_early"])
def test_chord_with_too_many_parts_fails_once(call, task, tmp_path):
    assert chord_of(call, PARTS_MAX, 1, task).delay().get(timeout=WAIT_S) == PARTS_MAX
    workflow, path = chord_of(call, PARTS_MAX + 3, 1, task), tmp_path / "errors"
    workflow.body.link_error(call(SHARED + "note_failure", kwargs={"path": str(path)}))
    assert_fails(workflow.delay(), "parts_per_chord_max")
    assert call("produce", 1).delay().get(timeout=WAIT_S) == "x"
    assert len(path.read_text().splitlines()) == 1


@pytest.mark.parametrize(("task", "reason"), [("fail", TOO_LARGE), ("count", "but 2 were given")])
def test_deduplicated_call_fails_if_its_successor_cannot_be_sent(call, task, reason):
    same = {"x-deduplication-id": uuid.uuid4().hex}
    call("produce", LIMIT // 2, headers=same).delay().get(timeout=WAIT_S)
    successor = call(task, "y" * (LIMIT // 2))
    assert_fails((call("produce", LIMIT // 2, headers=same) | successor).delay(), reason)


def test_poison_task_fails_if_its_dead_letter_is_oversized(call):
    assert_fails(call("crash", "y" * LIMIT, compression="zlib").delay())


def test_singleton_fails_if_it_cannot_be_republished(call, client):
    with client.lock("()", domain="alone"):
        assert_fails(call(f"{APP}.alone", "y" * LIMIT, compression="zlib").delay())


@pytest.mark.parametrize("length", [300, 600], ids=["for the node", "for the client"])
def test_lost_task_with_unusable_id_is_finalized(app, call, single, tmp_path, length):
    queue = f"lost-{length}"
    errback = call(SHARED + "note_failure", kwargs={"path": str(path := tmp_path / "errors")})
    with Celery(broker=single.url, set_as_current=False) as sender:  # a backend checks the id
        sender.send_task("produce", [1], task_id="i" * length, queue=queue, link_error=errback)
    lose_next_task(single.url, queue)
    app.control.add_consumer(queue)
    eventually(path.exists, WAIT_S, "the errback")


WAITING_GREENLET = """
import gevent.monkey; gevent.monkey.patch_all()
import sys, celery
print("ready", flush=True)
try:
    celery.Celery(backend=sys.argv[1]).AsyncResult("i" * 300).get(timeout=30)
except Exception as error:
    print(repr(error), flush=True)
"""


def test_waiting_greenlet_receives_rejection(single):
    pytest.importorskip("gevent")
    with line_process(WAITING_GREENLET, single.url) as process:
        error = process.read_line()
    assert error.startswith("BackendStoreError") and "the limit is 200" in error


def test_kombu_does_not_retry_oversized_message(connection):
    policy = {"errback": lambda *_: pytest.fail("the publish was retried")}
    with pytest.raises(amqp.ContentTooLarge, match=TOO_LARGE) as caught:
        Producer(connection).publish(bytes(LIMIT + 1), retry=True, retry_policy=policy)
    assert isinstance(caught.value, OperationalError)


@pytest.mark.parametrize("task", ["produce", "produce_early"])
def test_chord_ends_once_full_shard_can_count_its_part(tmp_path, task):
    limits = {"RAFTMQ_RESULTS_PER_SHARD_MAX": "16"}
    with Cluster(tmp_path, nodes=1, shards=2, settings=limits) as cluster:
        cluster.wait_settled()
        with app_with_worker(cluster.url, tmp_path) as app, Client(cluster.url) as client:
            result = chord_of(calls_of(app), 2, 1, task, queue="later").delay()
            with pytest.raises(ResourceExhausted):  # noqa: PT012 - fills the shard
                for number in range(32):
                    client.results.chord_part("other", str(number), b"")
            app.control.add_consumer("later")
            (log,) = tmp_path.glob("*.log")
            # A late part is counted as failed if there is space before the finalizer has it.
            text, count = ("Cannot handle the", 2) if task == "produce" else ("per_shard_max", 1)
            eventually(lambda: log.read_text().count(text) >= count, WAIT_S, "the rejections")
            client.results.chord_end("other")
            assert result.get(timeout=WAIT_S) == 2


def test_chord_over_default_limit_finishes_with_raised_limit(tmp_path):
    limits = {"RAFTMQ_BODY_BYTES_MAX": str(128 << 20), "RAFTMQ_FRAME_BYTES_MAX": str(130 << 20)}
    with Cluster(tmp_path, nodes=1, settings=limits) as cluster:
        cluster.wait_ready()
        with app_with_worker(cluster.url, tmp_path) as app:
            assert chord_of(calls_of(app), 2, 9 << 20).delay().get(timeout=60) == 2
