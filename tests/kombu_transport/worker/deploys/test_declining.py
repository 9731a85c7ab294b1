"""Tests of rolling deploys and paused tasks with real nodes and workers."""

import asyncio
import contextlib
import re
import shutil
import threading
import time
import uuid
from collections import Counter

import pytest
from celery import Celery, chain, chord, chunks, xmap, xstarmap
from celery.exceptions import ChordError, NotRegistered, TaskRevokedError
from celery.exceptions import TimeoutError as CeleryTimeoutError
from kombu import Queue

from broker.client import Client
from raftmq import aio
from tests.end_to_end.operations import run
from tests.kombu_transport.worker import deploy_app
from tests.support import celery_worker
from tests.support.celery_worker import Worker
from tests.support.cluster import eventually
from tests.support.long_variants import MARKS, long_cases
from tests.upgrade.earlier import LATEST, NoHistory, check_out

pytestmark = pytest.mark.slow

TIMEOUT_S = 40
OTHER_POOLS = ("solo", "threads", "gevent")


class Site:
    """A queue with its workers, and a web tier that can send the calls of either release."""

    def __init__(self, cluster, folder, stack):
        self.cluster, self.folder, self.stack = cluster, folder, stack
        self.queue = f"deploy-{uuid.uuid4().hex}"
        self.settings = {"task_default_queue": self.queue}
        self.app = stack.enter_context(
            Celery(broker=cluster.url, backend=cluster.url, set_as_current=False)
        )
        self.app.conf.update(self.settings)
        self.pool, self.sent, self.started = "prefork", [], 0

    def configure(self, pool, **options):
        if pool == "gevent":
            pytest.importorskip("gevent")
        self.pool = pool
        self.settings["task_acks_late"] = options.pop("acks_late", False)
        self.settings["broker_transport_options"] = options

    def start(self, release, application=deploy_app.__name__, **environment):
        self.started += 1
        worker = Worker(
            self.cluster.url,
            self.folder,
            name=f"{release}{self.started}",
            pool=self.pool,
            queue=self.queue,
            application=application,
            configuration=self.settings,
            arguments=("--without-gossip",),
            environment={"RELEASE": release, **environment},
        )
        self.stack.enter_context(worker)
        self.stack.callback(worker.kill)  # faster than a warm shutdown
        worker.wait_ready()
        eventually(lambda: self.cluster.queue(self.queue).consumers, TIMEOUT_S, "a consumer")
        return worker

    def call(self, name, *args, **kwargs):
        return self.app.signature(name, args, kwargs)

    def new_calls(self, value):
        """Return (signature, expected result) pairs that only the new release can run."""
        call = self.call
        parts = [call("stable", value), call("added", 1), call("changed", 1, plus=1)]
        steps = [call("stable", value), call("added"), call("changed", plus=2)]
        return [
            (call("added", value), value),
            (call("changed", value, plus=1), value + 1),
            (chain(*steps, app=self.app), value + 2),
            (chord(parts, call("added"), app=self.app), [value, 1, 2]),
        ]

    def send(self, release):
        value = len(self.sent)
        calls = [(self.call("stable", value), value), (self.call("changed", value), value)]
        calls += self.new_calls(value) if release == "new" else []
        self.sent += [(signature.delay(), expected) for signature, expected in calls]

    @contextlib.contextmanager
    def load(self, release):
        """Keep sending the calls of a release for the duration of the block."""
        done = threading.Event()

        def keep_sending():
            while not done.wait(0.15):
                self.send(release)

        self.send(release)
        thread = threading.Thread(target=keep_sending)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def assert_all_succeed(self):
        sent, self.sent = self.sent, []
        results = [self.app.AsyncResult(each.id).get(TIMEOUT_S) for each, _ in sent]
        assert results == [expected for _, expected in sent]

    def set_aside(self):
        counts = Counter()
        for each in self.cluster.queue(self.queue).set_aside:
            counts[each.state] += each.count
        return counts

    def wait_for(self, *states):
        eventually(lambda: self.set_aside().keys() >= {*states}, TIMEOUT_S, f"tasks in {states}")


@pytest.fixture
def site(single, tmp_path):
    with contextlib.ExitStack() as stack:
        yield Site(single, tmp_path, stack)


def modes(*regular):
    """Return (pool, acks_late) cases, of which all but `regular` are in the long suite."""
    cases = [(pool, late) for pool in ("prefork", *OTHER_POOLS) for late in (False, True)]
    return [pytest.param(*case, marks=() if case in regular else MARKS) for case in cases]


@pytest.mark.smoke
@pytest.mark.parametrize(("pool", "acks_late"), modes(("prefork", False)))
def test_deploy_and_rollback_with_web_tier_ahead_fail_no_task(site, pool, acks_late):
    """The web tier is upgraded first and rolled back last, so calls must wait both times."""
    site.configure(pool, acks_late=acks_late)
    old = site.start("old")
    with site.load("new"):
        site.wait_for("unregistered", "arguments")
        new = site.start("new")
        old.stop()
        site.start("old")
        new.stop()
        site.send("new")
        site.wait_for("unregistered", "arguments")
    site.send("old")
    assert site.sent[-1][0].get(TIMEOUT_S) == site.sent[-1][1]  # the waiting calls block nothing
    site.start("new")
    site.assert_all_succeed()


@pytest.mark.parametrize(("pool", "acks_late"), modes(("prefork", True)))
def test_task_fails_without_waiting_time_only_if_no_worker_can_run_it(site, pool, acks_late):
    """The workers are upgraded first and rolled back last, which needs no waiting time."""
    site.configure(pool, acks_late=acks_late, unknown_task_wait=0)
    old = site.start("old")
    with site.load("old"):
        new = site.start("new")
        eventually(lambda: site.cluster.queue(site.queue).consumers == 2, TIMEOUT_S, "both")
    with site.load("new"):
        for text in ("has not registered it", "does not accept its arguments"):
            eventually(lambda text=text: old.log().count(text) >= 3, TIMEOUT_S, text)
    site.assert_all_succeed()
    with site.load("old"):
        new.stop()
    site.assert_all_succeed()

    errors = [NotRegistered, TypeError, NotRegistered, ChordError]
    for (signature, _), error in zip(site.new_calls(1), errors, strict=True):
        with pytest.raises(error):
            site.app.AsyncResult(signature.delay().id).get(TIMEOUT_S)
    assert not site.set_aside()


@pytest.mark.parametrize("pool", ["prefork", *long_cases(OTHER_POOLS)])
def test_tasks_fail_after_waiting_time_and_leave_prefetch_window_intact(site, pool):
    site.configure(pool, unknown_task_wait=0.5)
    worker = site.start("old")
    began = time.monotonic()
    results = [site.call("added", number).delay() for number in range(100)]
    for result in results:
        with pytest.raises(NotRegistered):
            result.get(TIMEOUT_S)
        assert time.monotonic() - began >= 0.5
    assert worker.log().count("was returned to the queue") == len(results)
    site.send("old")
    site.assert_all_succeed()
    error = site.app.backend.get_task_meta(results[0].id, cache=False)["result"]
    assert repr(error) == repr(NotRegistered("added"))
    explanation = "no worker registered added within unknown_task_wait (0.5 s)"
    assert f"is FAILURE: {explanation}" in worker.log()
    for command in (f"task show {results[0].id}", f"task list --queue {site.queue} --json"):
        assert explanation in run(site.cluster, command)


def check_pause_and_gradual_resume(site, start_worker):
    with Client(site.cluster.url) as client:
        backlog = [site.call("added", number).delay() for number in range(10)]
        client.pause_task("added")
        start_worker()
        backlog += [site.call("added", number).delay() for number in range(10, 20)]
        site.send("old")
        site.assert_all_succeed()
        eventually(lambda: site.set_aside() == {"paused": 20}, TIMEOUT_S, "the paused calls")
        began = time.monotonic()
        client.resume_task("added", "20/s")
        assert [each.get(TIMEOUT_S) for each in backlog] == list(range(20))
        assert time.monotonic() - began >= 0.9
        client.resume_task("added")


@pytest.mark.smoke
@pytest.mark.parametrize(("pool", "acks_late"), modes(("prefork", False)))
def test_paused_task_waits_and_resumes_at_given_rate(site, pool, acks_late):
    site.configure(pool, acks_late=acks_late)
    check_pause_and_gradual_resume(site, lambda: site.start("new"))


def send_mapped(site, name, *arguments):
    """Send a starmap and two chunks, and return their results."""
    call, app = site.call(name), site.app
    parts = chunks(call, [arguments] * 2, 1, app=app).group().apply_async()
    return [xstarmap(call, [arguments], app=app).delay(), *parts.results]


def test_pause_and_discard_cover_chunks_and_maps(site):
    results = send_mapped(site, "added", 1)
    run(site.cluster, "task pause added")
    worker = site.start("new")
    results.append(xmap(site.call("added"), [1], app=site.app).delay())
    assert [each.get(TIMEOUT_S) for each in send_mapped(site, "stable", 2)] == [[2]] * 3
    eventually(lambda: site.set_aside() == {"paused": 4}, TIMEOUT_S, "the paused calls")
    assert results[0].id in run(site.cluster, "task list --state queued --task added --json")
    run(site.cluster, "task resume added")
    assert [each.get(TIMEOUT_S) for each in results] == [[1]] * 4

    worker.stop()
    for paused, mapped in (("added", "added"), ("celery.starmap", "stable")):
        run(site.cluster, f"task pause {paused} --force")
        send_mapped(site, mapped, 1)
    site.start("new")
    eventually(lambda: site.set_aside() == {"paused": 6}, TIMEOUT_S, "the paused calls")
    for name in ("celery.starmap", "added"):
        output = run(site.cluster, f"task discard {name} --yes")
        assert "discarded 3 " in output and "stay queued" in output
        run(site.cluster, f"task resume {name}")


def test_chunks_wait_for_worker_that_can_run_their_task(site):
    site.configure("prefork")
    site.start("old")
    assert [each.get(TIMEOUT_S) for each in send_mapped(site, "injected", 4)] == [[8]] * 3
    results = send_mapped(site, "added", 3) + send_mapped(site, "changed", 1, 2)
    site.wait_for("unregistered", "arguments")
    assert {each.task for each in site.cluster.queue(site.queue).set_aside} == {"added", "changed"}
    site.start("new")
    assert [each.get(TIMEOUT_S) for each in results] == [[3]] * 6


@pytest.mark.parametrize("release", long_cases([LATEST]))
def test_pause_applies_to_released_worker(site, release, tmp_path, monkeypatch):
    try:
        code = check_out(tmp_path / "earlier", release)
    except NoHistory as why:
        pytest.skip(str(why))
    shutil.copy(deploy_app.__file__, code)
    with (code / "deploy_app.py").open("a") as file:
        file.write("print('transport:', kombu_transport.__file__)\n")
    monkeypatch.setattr(celery_worker, "ROOT", code)
    monkeypatch.setattr(celery_worker, "WORKERS", celery_worker.Starter())

    def start_released():
        assert f"transport: {code}" in site.start("new", "deploy_app", PYTHONPATH=str(code)).log()

    check_pause_and_gradual_resume(site, start_released)


@pytest.mark.parametrize(
    ("pool", "acks_late", "hooks"),
    [
        ("prefork", False, "call"),
        ("threads", True, "signal"),
        pytest.param("solo", False, "signal", marks=MARKS),
        pytest.param("gevent", False, "call", marks=MARKS),
        pytest.param("prefork", True, "signal", marks=MARKS),
    ],
)
def test_arguments_are_checked_after_hooks_have_removed_theirs(site, pool, acks_late, hooks):
    site.configure(pool, acks_late=acks_late)
    added = {"tenant": "north", "user": 7} | ({"language": "de"} if hooks == "call" else {})
    site.start("old", HOOKS=hooks)
    unfit = [site.app.send_task("changed", [number], {"plus": 1, **added}) for number in range(3)]
    eventually(lambda: site.set_aside() == {"arguments": 3}, TIMEOUT_S, "the declined calls")
    site.app.send_task("changed", [5], added | {"tenant": "deleted"})
    eventually(lambda: site.set_aside() == {"arguments": 4}, TIMEOUT_S, "the failed hook's call")
    assert site.app.send_task("changed", [5], added).get(TIMEOUT_S) == 5
    site.start("new", HOOKS=hooks)
    assert [each.get(TIMEOUT_S) for each in unfit] == [1, 2, 3]
    with Client(site.cluster.url) as client:
        ids = {each.id for each in unfit}
        assert {run.state for run in client.tasks.runs() if run.task_id in ids} <= {"success"}


def test_call_on_stale_worker_is_explained_by_worker_node_and_timeout(site, single):
    def timeout_of(result):
        with pytest.raises(CeleryTimeoutError) as blocking:
            result.get(timeout=1)
        with pytest.raises(CeleryTimeoutError) as awaiting:
            asyncio.run(aio.wait(result, timeout=1))
        assert str(awaiting.value) == str(blocking.value)
        return str(blocking.value).removeprefix("The operation timed out. ")

    site.configure("solo")
    results = [site.app.send_task("brand.new") for _ in range(3)]
    assert timeout_of(results[0]) == f"No worker is consuming from queue '{site.queue}'."
    later = site.app.send_task("brand.new", countdown=3600)
    assert timeout_of(later) == f"Task brand.new[{later.id}] is scheduled for later."

    worker = site.start("old")
    eventually(lambda: site.set_aside()["unregistered"] == 3, TIMEOUT_S, "the calls to wait")
    (warning,) = [each for each in worker.log().splitlines() if re.search("WARN.*brand.new", each)]
    assert "wait up to 3600 s for a worker that can run them" in warning
    assert single.nodes[0].log().count("a worker returned task brand.new to its queue") == 1
    waiting = f"Task brand.new[{results[1].id}] is waiting for a worker that has registered it."
    assert timeout_of(results[1]) == waiting
    with pytest.raises(CeleryTimeoutError, match=r"^The operation timed out\.$"):
        results[1].get(timeout=0.01)


def test_timeouts_do_not_keep_an_unused_queue_from_expiring(site):
    result = site.app.send_task("brand.new", queue=Queue(f"{site.queue}.short", expires=2))

    def poll():
        with contextlib.suppress(CeleryTimeoutError):
            return result.get(timeout=1, propagate=False)

    assert isinstance(eventually(poll, TIMEOUT_S, "the queue to expire"), TaskRevokedError)
