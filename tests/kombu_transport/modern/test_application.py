"""Tests that an application in today's style runs on RaftMQ as far as it does on Redis."""

from contextlib import contextmanager

import celery
import pytest

from broker.client import Client, TaskFilter
from broker.system.signatures import read_signature
from tests.kombu_transport.lifecycle.backends import backend_settings
from tests.kombu_transport.modern import app as modern
from tests.support.celery_worker import Worker
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

TIMEOUT_S = 30


@contextmanager
def running(url, folder):
    with (
        Worker(url, folder, application=modern.__name__) as worker,
        modern.create_app(url) as app,
    ):
        worker.wait_ready()
        yield app, worker


@pytest.fixture(scope="module")
def site(single, tmp_path_factory):
    with running(f"{single.url}?safe_defaults=1", tmp_path_factory.mktemp("raftmq")) as site:
        yield site


def outcome_of(send):
    try:
        return send().get(TIMEOUT_S)
    except TypeError:  # Celery's own check of the arguments misreads some callables
        return TypeError


def outcomes_of_delay(app):
    calls = modern.CALLS.items()
    return {name: outcome_of(app.tasks[name].s(*args).delay) for name, (args, _) in calls}


def test_every_task_runs_when_it_is_sent_by_name(site):
    app, _ = site
    sent = {name: app.send_task(name, args) for name, (args, _) in modern.CALLS.items()}
    values = {name: result.get(TIMEOUT_S) for name, result in sent.items()}
    assert values == {name: value for name, (_, value) in modern.CALLS.items()}


def test_delay_has_the_same_outcomes_as_on_redis(site, tmp_path):
    with (
        backend_settings("redis", "", tmp_path) as settings,
        running(settings["result_backend"], tmp_path) as (app, _),
    ):
        on_redis = outcomes_of_delay(app)
    assert on_redis["string annotations"] == on_redis["partial"] == 6
    assert outcomes_of_delay(site[0]) == on_redis


def test_decorators_accept_the_functions(site):
    app, _ = site
    names = [f"{decorator} {name}" for decorator in modern.DECORATORS for name in modern.DECORATED]
    assert [app.tasks[name].delay([1, 5]).get(TIMEOUT_S) for name in names] == [6] * len(names)
    assert app.send_task("resumable with Pydantic", [{"amounts": [1, "5"]}]).get(TIMEOUT_S) == 6


def test_memoize_accepts_the_functions(single):
    with Client(single.url) as client:
        for name, function in modern.DECORATED.items():
            memoized = client.cache("modern").memoize(key="numbers", name=name)(function)
            assert memoized(None, [1, 5]) == 6
            assert memoized.cache_key(None, [1, 5]) == f"{name}(numbers=[1,5])"


def test_worker_reports_what_it_has_turned_off(site, single):
    app, worker = site
    assert app.send_task("compiled", [1, 6]).get(TIMEOUT_S) == 6

    def complete_report():
        reports = (each["info"].get("missing", {}) for each in client.inspect("sessions"))
        return [each for each in reports if "argument checks" in each]

    with Client(single.url) as client:
        missing = eventually(complete_report, TIMEOUT_S, "the worker's report")
        runs = eventually(
            lambda: list(client.tasks.runs(TaskFilter(task="compiled"))), TIMEOUT_S, "the run"
        )
    assert missing == [
        {
            "task tracking": [
                "an extensible request class for task fixed request class",
            ],
            "showing arguments": [
                "the signature of task compiled",
                "the signature of task only __call__",
            ],
            "argument checks": ["the signature of task only __call__"],
        }
    ]
    assert "1" not in runs[0].arguments
    assert worker.log().count("lacks an extensible request class") == 1


def test_task_without_tracking_is_still_finalized(site):
    app, _ = site
    steps = app.signature("fixed request class", [3], countdown=3600) | app.signature("partial")
    last = steps.delay()
    last.parent.revoke()
    with pytest.raises(celery.exceptions.TaskRevokedError):
        app.AsyncResult(last.id).get(TIMEOUT_S)


def test_reading_a_signature_evaluates_no_annotation():
    assert str(read_signature(modern.lazy.observed)) == "(user, password='', *, retries=3)"
    assert modern.lazy.evaluated == []
