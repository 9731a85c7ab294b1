"""Tests that `raftmq_scope_context` surrounds every run, eager call and finalization."""

import subprocess
import sys
import uuid

import pytest

from broker.errors import ConfigError
from kombu_transport.check.application import check_app
from kombu_transport.config.rules import Rule
from tests.kombu_transport.tenants.scoped_app import RECORDS, make_app, tenant, use_tenant
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import eventually

WAIT_S = 60


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "solo", "threads", "gevent"])
def test_worker_runs_all_code_of_task_in_its_scope(single, tmp_path, pool):
    records, queue = tmp_path / "records", uuid.uuid4().hex
    app = make_app(single.url, result_backend=single.url, task_default_queue=queue)

    def send(name, scope, *args, label="", **options):
        token = tenant.set(scope)
        errback = app.signature("errback", kwargs={"label": label}) if label else None
        result = app.send_task(name, args, link_error=errback, **options)
        tenant.reset(token)
        return result

    runs = [send("current", scope) for scope in ("north", None, 7)]
    runs.append(send("nested", "south"))
    unselected = send("current", "deleted", label="unselected")
    uncommitted = send("current", "sticky", label="uncommitted")
    send("fail", "east", label="failed")
    send("fail", "west", label="expired", expires=0)
    send("fail", "deleted", label="expired-unselected", expires=0)
    expected = {"unselected": "None", "failed": "east", "expired": "west"}
    expected |= {"expired-unselected": "None", "uncommitted": "sticky", "rollback-east": "east"}
    if pool == "prefork":
        send("fail", "slow", WAIT_S, label="killed", time_limit=0.5)
        expected["killed"] = "slow"
    how = {"application": "tests.kombu_transport.tenants.scoped_app", "queue": queue}
    with app, Worker(single.url, tmp_path, pool=pool, environment={RECORDS: str(records)}, **how):
        *values, nested = [each.get(WAIT_S) for each in runs]
        assert (values, nested) == (["north", None, "7"], ["south", "other", "south"])
        with pytest.raises(LookupError, match="deleted"):
            unselected.get(WAIT_S)
        with pytest.raises(OSError, match="sticky"):
            uncommitted.get(WAIT_S)
        eventually(lambda: len(lines_of(records)) >= len(expected), WAIT_S, "the errbacks")
    assert sorted(map(tuple, lines_of(records))) == sorted(expected.items())


def test_eager_call_has_scope_of_caller_and_restores_it(tmp_path, monkeypatch):
    app = make_app("memory://", task_always_eager=True)
    with use_tenant("north"):
        assert app.tasks["nested"].delay().result == ["north", "other", "north"]
        with pytest.raises(OSError, match="sticky"):
            app.tasks["current"].apply(headers={"raftmq_scope": "sticky"})
        monkeypatch.setenv(RECORDS, str(tmp_path / "records"))
        assert app.tasks["fail"].apply(throw=False).failed()
        assert lines_of(tmp_path / "records") == [["rollback-north", "north"]]
        with pytest.raises(ValueError, match=r"^$"):
            app.tasks["fail"].apply(headers={"raftmq_scope": "south"}, throw=True)
        assert tenant.get() == "north"


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"raftmq_scope_context": "absent.module:use"}, "cannot import"),
        ({"raftmq_scope_context": 5}, "must be a function"),
        ({"raftmq_scope": None}, "needs raftmq_scope"),
    ],
)
def test_invalid_setting_is_reported_and_rejected(settings, text):
    app = make_app("raftmq://127.0.0.1:1//", **settings)
    assert any(each.rule is Rule.INVALID and text in each.advice for each in check_app(app))
    with pytest.raises(ConfigError, match=text):
        app.tasks["current"].apply()


def test_function_must_return_context_manager():
    app = make_app("memory://", raftmq_scope_context=str)
    with pytest.raises(ConfigError, match="returned str; it must return a context manager"):
        app.tasks["current"].apply()


@pytest.mark.slow
def test_eager_call_without_the_setting_does_not_import_broker():
    program = (
        "import sys, celery; app = celery.Celery(broker='memory://');"
        "import platform; app.task(platform.system).apply();"
        "print(hasattr(celery.Task.apply, '__wrapped__'), 'broker' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "True False\n"
