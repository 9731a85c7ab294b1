"""Tests of workers that have the same name, as replicas and a restarted worker often do."""

from contextlib import ExitStack

import pytest
from celery import Celery

from broker.client import Client
from tests.support.celery_worker import Worker
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

NAME = "w1@test"
WARNING = "Another worker is also named w1@test"
TASK = "tests.support.celery_app.add"


@pytest.fixture
def url(single, request):
    return f"raftmq://{single.nodes[0].address}/{abs(hash(request.node.name))}"


@pytest.fixture
def start(url, tmp_path_factory):
    def start(**options):
        worker = Worker(url, tmp_path_factory.mktemp("replica"), **options)
        stack.enter_context(worker)
        stack.callback(worker.kill)
        worker.wait_ready()
        return worker

    with ExitStack() as stack:
        yield start


@pytest.fixture
def control(url):
    with Celery(broker=url, set_as_current=False) as app:
        yield app.control


def test_replicas_all_receive_broadcasts_and_commands_by_name(start, control):
    workers = [start(), start(), start(pool="gevent"), start()]
    assert [each.log().count(WARNING) for each in workers] == [0, 1, 1, 1]
    eventually(lambda: len(control.ping(timeout=5, limit=4)) == 4, 30, "a reply from each")

    control.rate_limit(TASK, "7/s", destination=[NAME])
    eventually(lambda: all(": 7/s." in each.log() for each in workers), 30, "the command")


def test_worker_does_not_wait_for_or_warn_of_a_killed_predecessor(start, control, url):
    with Client(url) as client:
        options = {"broker_transport_options": {"session_grace": 600}}
        start(configuration=options).kill()
        eventually(
            lambda: (
                not any(each["connected"] and each["info"] for each in client.inspect("sessions"))
            ),
            30,
            "the node to notice",
        )
    assert WARNING not in start().log()
    assert control.ping([NAME], timeout=30) == [{NAME: {"ok": "pong"}}]


def test_worker_starts_beside_the_exclusive_queue_of_an_earlier_release(start, url):
    with Client(url) as earlier:
        earlier.declare_queue(f"{NAME}.celery.pidbox", exclusive=True, durable=False)
        start()


def test_durable_control_queue_keeps_a_command_for_the_restarted_worker(start, control):
    durable = {"control_queue_durable": True, "control_queue_exclusive": False}
    settings = {**durable, "control_queue_expires": 600}
    assert start(configuration=settings).stop() == 0
    control.rate_limit(TASK, "7/s", destination=[NAME])
    restarted = start(configuration=settings)
    eventually(lambda: ": 7/s." in restarted.log(), 30, "the command")
