"""Tests deploys that change a queue's declaration, with real workers and producers."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

from broker.client import Client
from kombu_transport.declaring import QUEUES_MIN
from tests.support.celery_app import URL
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import READY_S, ROOT, eventually, python_environment

pytestmark = pytest.mark.slow

APP = "tests.kombu_transport.worker.releases_app"
OLD = {"rate": "500/s", "max-length": 5000}
NEW = {"rate": "900/s", "max-length": 1000, "message-ttl": 600_000}


class Site(ExitStack):
    """The workers and producers of one virtual host. `code` is the checkout that they import."""

    def __init__(self, url, folder):
        super().__init__()
        self.url, self.folder = url, folder
        self.client = self.enter_context(Client(url))

    def worker(self, name, release, *, queue="work", code=ROOT, configuration=None, **environment):
        environment = {"RELEASE": release, **environment}
        options = {"pool": "solo", "queue": queue, "application": APP, "cwd": code}
        options["configuration"] = configuration
        worker = Worker(self.url, self.folder, name=name, environment=environment, **options)
        self.enter_context(worker).wait_ready()
        return worker

    def producer(self, name, release, *, code=ROOT):
        """Start a producer, and return a function that stops it and checks that its tasks ran."""
        path = self.folder / name
        process = subprocess.Popen(
            [sys.executable, "-m", APP, str(path)],
            cwd=code,
            env=python_environment(**{URL: self.url, "RELEASE": release}),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self.enter_context(process)
        self.callback(process.kill)
        eventually(lambda: lines_of(path) or process.poll(), READY_S, f"a task of {name}")

        def stop():
            output, _ = process.communicate(timeout=READY_S)
            assert process.returncode == 0
            count, _, imported = output.decode().partition(" ")
            assert imported.startswith(str(code))
            sent = set(range(int(count)))
            eventually(lambda: {int(n) for n, _ in lines_of(path)} == sent, READY_S, "all tasks")

        return stop

    def queue(self):
        (row,) = self.client.inspect("queues", vhost=self.client.address.vhost, name="work")
        return row

    def expect(self, settings, consumers):
        def has_them():
            row = self.queue()
            return (row["settings"], row["consumers"]) == (settings, consumers)

        eventually(has_them, READY_S, f"{settings} and {consumers} consumers")

    def reconnect(self, worker):
        """End a worker's session, and wait until it consumes with a new one."""

        def sessions():
            rows = self.client.inspect("sessions")
            return {row["id"] for row in rows if row["client"]["pid"] == str(worker.process.pid)}

        consumers, connected = self.queue()["consumers"], worker.log().count("Connected to")
        for session in sessions():
            self.client.end_session(session)
        eventually(lambda: worker.log().count("Connected to") > connected, READY_S, "a connection")
        eventually(lambda: self.queue()["consumers"] == consumers, READY_S, "its consumer")


@pytest.fixture
def site(single, tmp_path):
    with Site(single.url.removesuffix("/") + tmp_path.name, tmp_path) as made:
        yield made


def roll(site, worker, stop_producer, release, settings):
    """Replace a worker and a producer, while the replaced worker loses its connection once."""
    stop_next = site.producer(f"after-{worker.name}", release)
    before = site.queue()["settings"]
    assert before != settings and "changed" not in worker.log().partition("ready.")[2]
    successor = site.worker(f"{worker.name}x", release)
    site.expect(settings, 2)
    site.reconnect(worker)
    stop_producer()
    assert site.queue()["settings"] == settings
    assert worker.stop() == 0
    site.expect(settings, 1)
    return successor, stop_next


@pytest.mark.timeout(180)
def test_rolling_deploy_and_its_rollback_fail_no_call_and_stop_no_worker(site):
    first = site.worker("w", "old")
    stop_producer = site.producer("first", "old")
    site.expect(OLD, 1)
    second, stop_producer = roll(site, first, stop_producer, "new", NEW)
    third, stop_producer = roll(site, second, stop_producer, "old", OLD)
    stop_producer()
    assert third.stop() == 0
    assert "Queue 'work'" not in first.log()
    assert "x-rate from '500/s' to '900/s'" in second.log()
    assert "x-message-ttl from 600000 to None" in third.log()


def test_only_the_start_of_the_same_application_removes_arguments(site):
    site.worker("new", "new")
    site.worker("stranger", "bare", APPLICATION="mail")
    site.expect(NEW, 2)
    late = site.worker("late", "old", queue="idle")
    environment = python_environment(**{URL: site.url, "RELEASE": "old"})
    command = ["celery", "-A", APP, "control", "add_consumer", "work", "-d", "late@test"]
    subprocess.run([sys.executable, "-m", *command], cwd=ROOT, env=environment, check=True)
    site.expect(NEW, 3)
    site.worker("bare", "bare")
    site.expect({}, 4)
    assert late.process.poll() is None


def test_queue_without_consumers_follows_workers_that_only_name_it(site):
    site.client.declare_queue("work", arguments={f"x-{name}": OLD[name] for name in OLD})
    assert "Queue 'work': changed" in site.worker("new", "new", queue="idle").log()
    site.expect(NEW, 0)
    site.worker("rollback", "old", queue="idle")
    site.expect(OLD, 0)


def test_deploy_can_change_exchange_type_durability_and_priorities(site):
    def kind():
        rows = site.client.inspect("exchanges", vhost=site.client.address.vhost)
        return next(row["kind"] for row in rows if row["name"] == "work")

    old = site.worker("old", "bare")
    site.producer("early", "other")()
    assert kind() == "direct"
    site.worker("new", "other")
    site.expect({"max-priority": 5}, 2)
    site.reconnect(old)
    site.producer("late", "bare")()
    assert kind() == "topic"
    site.worker("rollback", "bare")
    assert kind() == "direct"


def test_worker_with_many_queues_changes_each(site):
    names = [f"work-{number}" for number in range(QUEUES_MIN)]
    for name in names:
        site.client.declare_queue(name)
    site.worker("w", "bare", queue=",".join(names), configuration={"task_queue_max_priority": 4})
    rows = site.client.inspect("queues", vhost=site.client.address.vhost)
    assert [row["settings"] for row in rows if row["name"] in names] == [{"max-priority": 4}] * len(
        names
    )


def test_worker_reports_what_it_cannot_change(site):
    site.client.declare_queue("work", auto_delete=True, arguments={"x-max-length": 7})
    log = site.worker("w", "bare").log()
    assert "Queue 'work' keeps x-max-length=7" in log and "keeps auto_delete=True" in log
