"""Precedence between `safe_defaults` and the settings of an application."""

from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery

from broker.testing.celery_worker import use_test_broker
from kombu_transport import safe_defaults
from kombu_transport.app.settings import SAFE_SETTINGS

DEFAULTS = {
    **SAFE_SETTINGS,
    "result_extended": True,
    "broker_transport_options": {"confirm_publish": True},
}
EXPLICIT = {
    "task_acks_late": False,
    "task_reject_on_worker_lost": False,
    "worker_prefetch_multiplier": 4,  # equal to Celery's default, but still explicit
    "task_publish_retry": False,
    "result_extended": False,
    "broker_transport_options": {"confirm_publish": False},
}


def settings_of(app: Celery) -> dict[str, Any]:
    return {name: app.conf[name] for name in DEFAULTS}


@pytest.mark.parametrize("name", DEFAULTS)
@pytest.mark.parametrize("namespace", ["CELERY", None])
@pytest.mark.parametrize("source_first", [True, False])
def test_configuration_source_overrides_safe_defaults(
    name: str, namespace: str | None, source_first: bool
) -> None:
    app = Celery(set_as_current=False)
    source = SimpleNamespace(**{f"CELERY_{name.upper()}" if namespace else name: EXPLICIT[name]})
    if not source_first:
        safe_defaults(app, keep_failed=True)
    app.config_from_object(source, namespace=namespace)
    if source_first:
        safe_defaults(app, keep_failed=True)
    assert settings_of(app) == {**DEFAULTS, name: EXPLICIT[name]}


def test_confirm_publish_is_added_to_namespaced_transport_options() -> None:
    app = Celery(set_as_current=False)
    source = SimpleNamespace(CELERY_BROKER_TRANSPORT_OPTIONS={"session_grace": 7})
    app.config_from_object(source, namespace="CELERY")
    safe_defaults(app)
    assert app.conf.broker_transport_options == {"confirm_publish": True, "session_grace": 7}


@pytest.mark.parametrize("namespace", ["CELERY", None])
def test_old_setting_names_override_safe_defaults(namespace: str | None) -> None:
    app = Celery(set_as_current=False)
    source = SimpleNamespace(CELERYD_PREFETCH_MULTIPLIER=8, CELERY_ACKS_LATE=True)
    app.config_from_object(source, namespace=namespace)
    safe_defaults(app, keep_failed=True)
    assert settings_of(app) == {**DEFAULTS, "worker_prefetch_multiplier": 8}


@pytest.mark.parametrize("name", DEFAULTS)
def test_safe_defaults_overwrites_setting_assigned_earlier_and_warns(
    name: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = Celery(set_as_current=False)
    app.conf.update({**DEFAULTS, name: EXPLICIT[name]})
    safe_defaults(app, keep_failed=True)
    assert settings_of(app) == DEFAULTS
    (warning,) = caplog.messages
    assert ("confirm_publish" if name == "broker_transport_options" else name) in warning


def test_use_test_broker_overrides_and_restores_namespaced_settings() -> None:
    real, test = "raftmq://127.0.0.1:1//", "raftmq://127.0.0.1:2//"
    app = Celery(set_as_current=False)
    source = SimpleNamespace(CELERY_BROKER_URL=real, CELERY_TASK_ALWAYS_EAGER=True)
    app.config_from_object(source, namespace="CELERY")
    with use_test_broker(app, test):
        assert (app.conf.broker_url, app.conf.task_always_eager) == (test, False)
    assert (app.conf.broker_url, app.conf.task_always_eager) == (real, True)
