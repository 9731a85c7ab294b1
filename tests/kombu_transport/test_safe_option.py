"""Tests of `safe_defaults=1` in a broker URL."""

import subprocess
import sys

import pytest
from celery import Celery
from celery.app import utils

from kombu_transport import safe_defaults
from kombu_transport.app.masked_urls import COMMAND_LINE_PATCHES
from kombu_transport.check.application import check_app
from kombu_transport.config.rules import Rule
from kombu_transport.patching import install

URL = "raftmq://127.0.0.1:1//?safe_defaults=1;raftmq://127.0.0.1:2//"
SOURCES = {
    "object": lambda app, _: app.config_from_object({"broker_url": URL}),
    "legacy": lambda app, _: app.config_from_object({"BROKER_URL": URL}),
    "django": lambda app, _: app.config_from_object({"CELERY_BROKER_URL": URL}, namespace="CELERY"),
    "update": lambda app, _: app.conf.update(broker_url=URL),
    "list": lambda app, _: setattr(app.conf, "broker_url", URL.split(";")),
    "environment": lambda _, patch: patch.setenv("CELERY_BROKER_URL", URL),
}


def create(**settings):
    app = Celery(set_as_current=False, **settings)

    @app.task(name="a.work", shared=False)
    def work(): ...

    return app, work


def reported(app: Celery, rule: Rule) -> list[str]:
    return [each.subjects[0] for each in check_app(app) if each.rule is rule]


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("is_loaded", [False, True])
def test_option_applies_however_url_arrives(source, is_loaded, monkeypatch) -> None:
    app, task = create()
    if is_loaded:
        assert not app.conf.task_acks_late
    SOURCES[source](app, monkeypatch)
    assert app.conf.worker_prefetch_multiplier == 1
    assert task.acks_late and task.reject_on_worker_lost
    assert len(reported(app, Rule.SAFE_APPLIED)) == 4


@pytest.mark.parametrize(
    ("settings", "namespace"),
    [
        ({"broker_url": URL, "task_acks_late": False}, None),
        ({"BROKER_URL": URL, "CELERY_ACKS_LATE": False}, None),
        ({"CELERY_BROKER_URL": URL, "CELERY_TASK_ACKS_LATE": False}, "CELERY"),
        ({"CELERY_BROKER_URL": URL, "CELERY_ACKS_LATE": False}, "CELERY"),
    ],
)
def test_own_setting_is_kept(settings, namespace) -> None:
    app, task = create(config_source=settings, namespace=namespace)
    assert not task.acks_late and task.reject_on_worker_lost
    assert "task_acks_late" not in reported(app, Rule.SAFE_APPLIED)
    assert not reported(app, Rule.SAFE_TOO_LATE)
    assert app.conf.table(censored=False).items() >= settings.items()


def test_task_bound_before_url_is_reported() -> None:
    app, task = create()
    app.finalize()
    app.conf.broker_url = URL
    assert not task.acks_late
    assert "task 'a.work'" in reported(app, Rule.SAFE_TOO_LATE)


@pytest.mark.parametrize("broker", ["memory://?safe_defaults=1", URL.replace("=1", "=0")])
def test_option_only_in_backend_is_reported(broker: str) -> None:
    app, task = create(broker=broker, backend=URL)
    assert not task.acks_late
    assert reported(app, Rule.SAFE_IGNORED) == ["result_backend"]


def test_function_can_be_combined_with_option() -> None:
    app, task = create(config_source={"broker_url": URL, "worker_prefetch_multiplier": 8})
    safe_defaults(app)
    assert task.acks_late and app.conf.worker_prefetch_multiplier == 8


@pytest.mark.slow
def test_task_that_checks_for_revocation_can_be_called_without_a_worker() -> None:
    program = f"""
from celery import Celery
@Celery(broker={URL!r}).task(bind=True)
def task(self):
    return self.is_cancelled()
print(task(), task.apply().get())
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "False False\n"


def test_report_masks_urls_in_lists() -> None:
    install(COMMAND_LINE_PATCHES)
    url = "raftmq://ann:hunter2@a//"
    shown = str(utils.filter_hidden_settings({"CELERY_BROKER_URL": [url], "SITES": [{"at": url}]}))
    assert "hunter2" not in shown and shown.count("raftmq://ann:") == 2
