"""Tests that the settings that `celery raftmq check` prints give each promise."""

import copy
import time

import pytest
from celery import Celery, Task

from kombu_transport.check.application import check_app, log_at_startup
from kombu_transport.check.promises import check_promises
from kombu_transport.config.rules import Level
from tests.kombu_transport.checked_apps import BACKEND, BROKER, RAFTMQ, REDIS, make_app
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq
from tests.support.link import Link

TASKS = "tests.support.celery_app"
UNSAFE = {
    "task_publish_retry": False,
    "task_protocol": 1,
    BROKER: {
        "confirm_publish": False,
        "session_grace": 1,
        "reconnect_timeout": 1,
        "crash_limit": 0,
        "unknown_task_wait": 0,
        "keep_arguments": False,
    },
    BACKEND: {"reconnect_timeout": 1, "retry_policy": {"max_retries": 0}},
}


def unmet(app):
    return {each.name: each.changes for each in check_promises(app) if each.changes}


def follow_advice(settings, *promises):
    """Execute the printed lines as the end of a settings module."""
    changes, settings = unmet(make_app(**settings)), copy.deepcopy(settings)
    for promise in promises or changes:
        exec("\n".join(changes[promise]), {}, settings)
    return settings


def test_stock_settings_give_every_promise():
    assert unmet(make_app()) == {}


@pytest.mark.parametrize("settings", [UNSAFE, {"broker_url": REDIS, "result_backend": REDIS}])
def test_advice_is_complete(settings):
    assert len(unmet(make_app(**settings))) == 6
    assert unmet(make_app(**follow_advice(settings))) == {}


@pytest.mark.parametrize(
    ("setting", "options", "name"),
    [
        (BROKER, {"session_grace": 5}, "session_grace"),
        (BROKER, {"session_grace": 30, "silence_grace": 75}, None),
        (BROKER, {"session_grace": 75}, None),
        (BROKER, {"reconnect_timeout": 15}, "reconnect_timeout"),
        (BROKER, {"unknown_task_wait": 60, "reconnect_timeout": None, "read_ahead": False}, None),
        (BACKEND, {"session_grace": 5}, "session_grace"),
        (BACKEND, {"reconnect_timeout": 15}, "reconnect_timeout"),
        (BACKEND, {"retry_policy": {"max_retries": 20}}, "max_retries"),
        (BACKEND, {"retry_policy": {"max_retries": None}}, None),
    ],
)
def test_worker_logs_the_promise_that_an_option_turns_off(setting, options, name, caplog):
    app = make_app(**{setting: options})
    log_at_startup(app)
    lost = [each.text.rstrip(".") for each in check_promises(app) if each.changes]
    assert len(caplog.records) == len(lost) == bool(name)
    for record, promise in zip(caplog.records, lost, strict=True):
        assert record.levelname == "WARNING" and record.message.startswith(setting)
        assert f"[{name!r}]: " in record.message and promise in record.message
    assert all(each.level is Level.NOTE for each in check_app(app)), "the check still passes"


def test_advice_keeps_old_setting_names():
    app = Celery(set_as_current=False)
    app.config_from_object({"BROKER_URL": RAFTMQ, "CELERY_TASK_PROTOCOL": 1})
    app.finalized = True
    assert unmet(app)["redelivery"][0].startswith("CELERY_TASK_PROTOCOL = 2")


def test_only_tasks_that_override_a_setting_are_named():
    class Private(Task):
        keep_arguments = False

    def run():
        pass

    app = make_app(task_annotations={"annotated": {"keep_arguments": False}})
    own = {"keep_arguments": False}
    tasks = {"plain": {}, "annotated": {}, "derived": {"base": Private}, "own": own}
    for name, options in tasks.items():
        app.task(run, name=name, shared=False, **options)
    assert unmet(app)["triage"] == [
        "keep_arguments=None  # in task_annotations of task 'annotated'",
        "keep_arguments=None  # in the options of task 'derived'",
        "keep_arguments=None  # in the options of task 'own'",
    ]


# --- with real workers --------------------------------------------------------------------


@pytest.fixture
def cluster(tmp_path, request):
    with Cluster(tmp_path / "cluster", nodes=getattr(request, "param", 1)) as cluster:
        cluster.wait_settled()
        yield cluster


def advised(url, promise):
    return {**follow_advice(UNSAFE, promise), "broker_url": url, "result_backend": url}


@pytest.mark.long
@pytest.mark.parametrize("cluster", [3], indirect=True)
def test_advice_keeps_tasks_through_a_failover(cluster, tmp_path):
    settings = advised(cluster.url, "failover")
    with make_app(**settings) as app:
        app.send_task(f"{TASKS}.add", (0, 0))
        leader = cluster.leader_of_queue("celery")
        ids = [app.send_task(f"{TASKS}.add", (n, 0)).id for n in range(20)]
        cluster.kill(leader)
    cluster.wait_caught_up()
    with (
        Worker(cluster.url, tmp_path, configuration=settings),
        make_app(cluster.url, result_backend=cluster.url) as app,
    ):
        assert [app.AsyncResult(id).get(60) for id in ids] == [*range(20)]


@pytest.mark.long
@pytest.mark.timeout(180)
def test_advice_keeps_running_task_through_an_interruption(cluster, tmp_path):
    log, end = tmp_path / "log", tmp_path / "end"
    with (
        Link(cluster.nodes[0].address) as link,
        make_app(**advised(cluster.url, "interruptions")) as app,
    ):
        url = f"raftmq://{link.address}//"
        settings = {
            **advised(url, "interruptions"),
            "task_ignore_result": False,
            "task_acks_late": True,
        }
        with Worker(url, tmp_path, configuration=settings):
            result = app.send_task(f"{TASKS}.hold", (str(log), 1, str(end)))
            eventually(lambda: lines_of(log), 60, "the run")
            link.stall()
            end.touch()
            time.sleep(55)  # the interruption
            assert cluster.queue("celery").ready == 0
            link.restore()
            assert result.get(60) == 1
    assert lines_of(log) == [["1", "begins"], ["1", "ends"]]


@pytest.mark.long
def test_advice_keeps_eta_task_in_the_broker(cluster, tmp_path):
    settings = advised(cluster.url, "long_tasks")
    with make_app(**settings) as app, Worker(cluster.url, tmp_path, configuration=settings):
        app.send_task(f"{TASKS}.add", (1, 1), countdown=3600)
        assert app.send_task(f"{TASKS}.add", (1, 2)).get(60) == 3
        assert app.control.inspect(limit=1, timeout=20).scheduled() == {"w1@test": []}


@pytest.mark.long
def test_advice_lets_new_task_wait_for_its_worker(cluster, tmp_path):
    settings = advised(cluster.url, "deploys")
    (tmp_path / "release.py").write_text(
        f"from {TASKS} import app\n@app.task(name='new', ignore_result=False)\ndef new(): return 7"
    )
    new = {"application": "release", "environment": {"PYTHONPATH": str(tmp_path)}}
    with make_app(**settings) as app, Worker(cluster.url, tmp_path, configuration=settings):
        result = app.send_task("new")
        eventually(lambda: cluster.queue("celery").set_aside, 60, "the task to be set aside")
        with Worker(cluster.url, tmp_path, name="new", configuration=settings, **new):
            assert result.get(60) == 7


@pytest.mark.long
def test_advice_lets_failed_task_be_retried(cluster, tmp_path):
    def task(*words):
        return raftmq("task", *words, "--url", cluster.url, cwd=tmp_path)

    settings, log = advised(cluster.url, "triage"), tmp_path / "missing" / "log"
    with make_app(**settings) as app, Worker(cluster.url, tmp_path, configuration=settings):
        app.send_task(f"{TASKS}.record", (str(log), 1))
        eventually(lambda: "FileNotFoundError" in task("failures").stdout, 60, "the cause")
        log.parent.mkdir()
        done = task("retry", "--error", "FileNotFoundError", "--yes")
        assert done.returncode == 0, done.stderr
        eventually(lambda: lines_of(log), 60, "the retry")
