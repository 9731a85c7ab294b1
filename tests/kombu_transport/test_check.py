"""Tests of `celery raftmq check`, and of the warnings that workers and clients log."""

import inspect
import json
import re
import select
import socket
import ssl
import subprocess
import sys
from importlib.util import find_spec
from types import SimpleNamespace

import amqp
import pytest
from celery import Celery, Task
from celery.app.defaults import DEFAULTS
from celery.app.task import extract_exec_options
from kombu import Exchange, Queue, binding
from kombu.exceptions import OperationalError

from kombu_transport import safe_defaults
from kombu_transport.check.application import check_app, log_at_startup
from kombu_transport.check.routing import TASK_OPTIONS
from kombu_transport.config import findings
from kombu_transport.config.rules import BY_SETTING, Level, Rule
from tests.kombu_transport import unaffected_settings as names
from tests.kombu_transport.checked_apps import (
    AMQP,
    BACKEND,
    BROKER,
    RAFTMQ,
    REDIS,
    make_app,
    without_shared_tasks,
)
from tests.support.cluster import python_environment

REDIS_BACKEND = "celery.backends.redis"
SECURED = "raftmqs://app:secret@127.0.0.1:1//"


def source_of(module):
    """Read a module without importing it, which may need the `redis` package."""
    return find_spec(module).loader.get_source(module)


@pytest.fixture(autouse=True)
def fresh_log(caplog):
    findings._logged.clear()
    caplog.set_level("INFO", findings.logger.name)


def serious(app):
    return [each for each in findings.merge_findings(check_app(app)) if each.level > Level.NOTE]


def queue(**options):
    return {"task_queues": [Queue("q", **options)]}


def test_every_celery_setting_is_classified_once():
    classified = [*BY_SETTING, *names.INSPECTED.split(), *names.UNAFFECTED.split()]
    assert len(classified) == len(set(classified))
    undeclared = re.findall(r"_get\('(\w+)'", source_of(REDIS_BACKEND))
    assert "redis_backend_health_check_interval" in undeclared
    others = tuple(names.OTHER_BACKENDS.split())
    settings = {name for name in (*DEFAULTS, *undeclared) if not name.startswith(others)}
    assert settings - set(classified) == set()


def test_every_task_option_is_classified():
    options = {*re.findall(r"^    ([a-zA-Z]\w*) = ", inspect.getsource(Task), re.MULTILINE)}
    options = {name for name in options if not callable(vars(Task)[name])}
    options |= {*dict(Task.from_config), *extract_exec_options(Task)}
    classified = {*TASK_OPTIONS, *names.UNAFFECTED_TASK_OPTIONS.split()}
    assert options - classified == set()


def options_read_by(*modules):
    source = "".join(map(source_of, modules))
    return re.findall(r"""transport_opt\w*(?:\.get\(|\[)\s*['"](\w+)""", source)


@pytest.mark.slow
def test_every_redis_and_rabbitmq_transport_option_is_classified():
    from kombu.transport import redis  # needs a package that `make test` does not install

    of_broker = {
        *redis.SentinelChannel.from_transport_options,
        *inspect.getfullargspec(amqp.Connection).args[1:],
        *options_read_by(redis.__name__, "kombu.transport.virtual.base", "kombu.connection"),
    }
    of_backend = options_read_by(REDIS_BACKEND)
    assert "polling_interval" in of_broker and "result_chord_ordered" in of_backend
    options = {BROKER: dict.fromkeys(of_broker, True), BACKEND: dict.fromkeys(of_backend, True)}
    found = check_app(make_app(**options))
    assert [each for each in found if each.rule in (Rule.UNKNOWN, Rule.MISSPELLED)] == []
    assert len({each.subjects for each in found}) == len(found), "one message for each option"


@pytest.mark.parametrize("url", [RAFTMQ, AMQP])
def test_recommended_settings_have_no_findings(url):
    app = make_app(url, raftmq_beat={"in_workers": True}, raftmq_scope="os:getpid")
    safe_defaults(app, keep_failed=True)
    assert check_app(app) == []


@pytest.mark.parametrize(
    ("url", "settings", "rule"),
    [
        (REDIS, {}, None),
        ("redis://127.0.0.1/3", {}, Rule.DATABASE_NUMBER),
        (["sentinel://127.0.0.1/3", "sentinel://127.0.0.2/3"], {}, Rule.DATABASE_NUMBER),
        ("raftmq://127.0.0.1/0", {}, Rule.DATABASE_NUMBER),
        ("raftmq://127.0.0.1//?heartbeat=3", {}, Rule.INVALID),
        (AMQP, {"result_backend": "redis://127.0.0.1/1", "redis_db": 1}, None),
        ("amqp://127.0.0.1//?heartbeat=3", {}, None),
        ("amqp://127.0.0.1//?ssl=1", {}, Rule.TLS),
        ("amqps://127.0.0.1", {}, Rule.TLS),
        (RAFTMQ, {"broker_write_url": REDIS}, Rule.OTHER_BROKER),
        (RAFTMQ, {"broker_write_url": RAFTMQ, "broker_transport": "raftmq"}, None),
        (RAFTMQ, {"broker_transport": "redis"}, Rule.OTHER_BROKER),
        (AMQP, {"broker_use_ssl": {"cert_reqs": 0}}, Rule.INVALID),
        (AMQP, {"broker_use_ssl": {"server_hostname": "mq"}}, Rule.TLS_TUNING),
        (AMQP, {"broker_use_ssl": {"ssl_version": ssl.PROTOCOL_TLS_CLIENT}}, None),
        (REDIS, {"broker_use_ssl": {"ssl_min_version": ssl.TLSVersion.TLSv1_2}}, None),
        (REDIS, {"broker_use_ssl": {"ssl_min_version": ssl.TLSVersion.TLSv1_3}}, Rule.TLS_TUNING),
        (AMQP, {"broker_login_method": "EXTERNAL"}, Rule.LOGIN),
        (RAFTMQ, {"broker_login_method": "EXTERNAL"}, Rule.LOGIN),
        (SECURED, {"broker_login_method": "EXTERNAL"}, None),
        (REDIS, {"broker_login_method": "EXTERNAL"}, None),
        (AMQP, {"broker_login_method": "AMQPLAIN"}, None),
        (RAFTMQ, {"broker_login_method": "AMQPLAIN", BROKER: {"login_method": "PLAIN"}}, None),
        (AMQP, {BROKER: {"login_method": "GSSAPI"}}, Rule.LOGIN),
        (AMQP, {BROKER: {"virtual_host": "shop"}}, Rule.KEY_PREFIX),
        (AMQP, {BROKER: {"virtual_host": "/", "userid": "guest"}}, None),
        (SECURED, {BROKER: {"userid": "app"}}, None),
        (f"{RAFTMQ[:-1]}shop", {BROKER: {"global_keyprefix": "shop:"}}, None),
        (RAFTMQ, {"broker_vhost": "0", BROKER: {"global_keyprefix": "shop:"}}, Rule.KEY_PREFIX),
        (RAFTMQ, {"broker_vhost": "3", BROKER: {"virtual_host": 3}}, None),
        (RAFTMQ, {"broker_vhost": "shop", BROKER: {"global_keyprefix": "shop:"}}, None),
        (AMQP, {BROKER: {"password": "secret"}}, Rule.LOGIN),
        (RAFTMQ, {"redis_username": "app", "redis_password": "secret"}, None),
        (RAFTMQ, {BACKEND: {"password": "secret", "deadletter_queue": "lost"}}, None),
        (RAFTMQ, {BROKER: {"authentication": (), "deadletter_queue": ""}}, None),
        (AMQP, {BROKER: {"on_blocked": print}}, Rule.CALLBACKS),
        (REDIS, {BROKER: {"on_blocked": print}}, None),
        (REDIS, {BROKER: {"deadletter_queue": "lost"}}, Rule.UNROUTABLE),
        (AMQP, {BROKER: {"deadletter_queue": "lost"}}, None),
        (AMQP, {BROKER: {"global_keyprefix": "staging:"}}, Rule.KEY_PREFIX),
        (AMQP, {BROKER: {"priority_steps": [0, 1], "queue_order_strategy": "sorted"}}, None),
        (REDIS, {BROKER: {"priority_steps": [0, 3, 6, 9]}}, None),
        (REDIS, {BROKER: {"priority_steps": None, "queue_order_strategy": None}}, None),
        (REDIS, {BROKER: {"global_keyprefix": "staging:"}}, Rule.KEY_PREFIX),
        (REDIS, {BROKER: {"global_keyprefix": "", "visibility_timeout": 9}}, None),
        (REDIS, {BROKER: {"priority_steps": [0, 1]}}, Rule.PRIORITY_REVERSED),
        (REDIS, {BROKER: {"queue_order_strategy": "sorted"}}, Rule.QUEUE_ORDER),
        (REDIS, {BROKER: {"queue_order_strategy": list}}, Rule.QUEUE_ORDER),
        (REDIS, {BROKER: {"queue_order_strategy": "priority"}}, None),
        (REDIS, {BROKER: {"queue_order_strategy": "round_robin"}}, None),
        (REDIS, {BROKER: {"retry_policy": {"timeout": 5}}}, None),
        (RAFTMQ, {BROKER: {"retry_policy": {"timeout": 5}}, BACKEND: {"max_retries": 3}}, None),
        ("sqs://", {BROKER: {"queue_name_prefix": "staging-"}}, Rule.KEY_PREFIX),
        ("sqs://", {BROKER: {"region": "eu-west-1"}}, Rule.UNKNOWN),
        (RAFTMQ, {BROKER: {"connection_timeout": 5}, BACKEND: {"connection_timeout": 5}}, None),
        (RAFTMQ, {"task_protocol": 1}, None),
        (REDIS, {BROKER: {"crash_limit": "3"}}, Rule.INVALID),
        (REDIS, {BROKER: "{}"}, Rule.INVALID),
        (REDIS, {"worker_disable_prefetch": True}, None),
        (RAFTMQ, {BACKEND: {"global_keyprefix": "a", "connect_timeout": 1}}, None),
        (RAFTMQ, {BACKEND: {"retry_policy": {"timeout": 5}}}, Rule.RESULT_RETRIES),
        (RAFTMQ, {BACKEND: {"retry_policy": {"timeout": None}}}, None),
        (RAFTMQ, {"redis_backend_use_ssl": {"a": 1}}, Rule.RESULT_TLS),
        (RAFTMQ, {"redis_backend_use_ssl": {"a": 1}, "result_backend": SECURED}, None),
        (RAFTMQ, {"redis_backend_use_ssl": {"a": 1}, "broker_use_ssl": True}, None),
        (REDIS, {"result_backend": REDIS, "redis_backend_use_ssl": {"a": 1}}, Rule.RESULT_TLS),
        (RAFTMQ, {"result_backend": REDIS, "redis_backend_use_ssl": {"a": 1}}, None),
        (REDIS, {"result_backend": "django-db", BACKEND: {"other": 1}}, None),
        (REDIS, {"task_default_priority": 0}, None),
        (REDIS, {"task_default_priority": 1}, Rule.PRIORITY_REVERSED),
        (AMQP, {"task_default_priority": 3, BROKER: {"visibility_timeout": 9}}, None),
        (RAFTMQ, {"task_default_priority": 3, BROKER: {"sep": ":"}}, Rule.PRIORITY_REVERSED),
        (RAFTMQ, {"task_default_priority": 9}, None),
        (RAFTMQ, {"task_default_priority": 9, BROKER: {"queue_order_strategy": "priority"}}, None),
        (AMQP, {"task_default_priority": 10}, Rule.PRIORITY_RANGE),
        (REDIS, {"task_default_priority": "high"}, Rule.PRIORITY_RANGE),
        (REDIS, queue(message_ttl=1.5), Rule.QUEUE_LIMITS),
        (REDIS, queue(queue_arguments={"x-running": 1}), Rule.QUEUE_LIMITS),
        (REDIS, queue(expires=60), None),
        (REDIS, queue(queue_arguments={"x-overflow": "drop-head", "x-delivery-limit": -1}), None),
        (REDIS, queue(queue_arguments={"x-max-lenght": 1}), None),
        (AMQP, queue(queue_arguments={"x-message-deduplication": True}), Rule.QUEUE_ARGUMENT),
        (AMQP, queue(message_ttl=1.5, queue_arguments={"x-delivery-limit": -1}), None),
        (AMQP, queue(max_priority=10, queue_arguments={"x-queue-type": "quorum"}), None),
        (AMQP, queue(queue_arguments={"x-queue-type": "stream"}), Rule.STREAM),
        (AMQP, queue(queue_arguments={"x-max-lenght": 1}), Rule.MISSPELLED),
        (AMQP, queue(queue_arguments={"x-max-length": "1"}), Rule.INVALID),
        (AMQP, queue(bindings=[binding(Exchange("e", "x-random"))]), Rule.EXCHANGE_TYPE),
        (AMQP, {"task_default_exchange_type": "x-delayed-message"}, Rule.EXCHANGE_TYPE),
        (AMQP, {"task_queues": {"q": {"exchange": "e", "routing_key": "k"}}}, None),
        (REDIS, {"beat_scheduler": "redbeat.RedBeatScheduler"}, Rule.REDBEAT),
        (REDIS, {"beat_scheduler": "redbeat.RedBeatScheduler", "redbeat_redis_url": REDIS}, None),
        (REDIS, {"beat_scheduler": "redbeat.RedBeatScheduler", "REDBEAT_REDIS_URL": REDIS}, None),
        (RAFTMQ, {"raftmq_beat": {"in_worker": True}}, Rule.INVALID),
        (RAFTMQ, {"raftmq_outbox": {"database": []}}, Rule.INVALID),
        (RAFTMQ, {"raftmq_scope": "os:missing"}, Rule.INVALID),
        (RAFTMQ, {"beat_schedule": {"a": {"tenant_schemas": []}}}, None),
        (
            RAFTMQ,
            {"beat_scheduler": "raftmq", "beat_schedule": {"a": {"tenant_schemas": []}}},
            Rule.TENANT_SCHEDULE,
        ),
        (RAFTMQ, {"raftmq_scopes": print}, Rule.MISSPELLED),
    ],
)
def test_setting_is_serious_only_if_it_changes_behavior(url, settings, rule):
    assert [each.rule for each in serious(make_app(url, **settings))] == ([rule] if rule else [])


@pytest.mark.parametrize(
    ("settings", "rules"),
    [({}, [Rule.CELERY_SINGLETON]), ({"singleton_backend_class": "shop.DatabaseLocks"}, [])],
)
def test_celery_singleton_is_an_error_only_with_locks_in_redis(settings, rules):
    app = make_app(**settings)
    base = type("Singleton", (Task,), {"__module__": "celery_singleton.singleton"})
    app.task(name="once", base=base, shared=False)(make_app)
    assert [each.rule for each in serious(app)] == rules


def test_worker_logs_only_marked_notes(caplog):
    options = {BROKER: {"wait_for_deploy": 60, "visibility_timeout": 9}, BACKEND: {"other": 1}}
    log_at_startup(make_app(result_backend=REDIS, broker_login_method="AMQPLAIN", **options))
    assert [(each.levelname, each.message.partition(":")[0]) for each in caplog.records] == [
        ("WARNING", "broker_transport_options['wait_for_deploy']")
    ]


@pytest.mark.filterwarnings(r"ignore:\s*The 'priority' task attribute is deprecated")
def test_priorities_from_all_sources_share_one_message():
    app = make_app(
        REDIS,
        task_default_priority=5,
        task_annotations={"annotated": {"priority": 1}},
        task_routes=(print, "not.imported", {"a": "queue"}, [("b.*", {"priority": 2})]),
        beat_schedule={"nightly": {"task": "a", "schedule": 1, "options": {"priority": 9}}},
    )
    for name, options in {"annotated": {}, "plain": {}, "urgent": {"priority": 0}}.items():
        app.task(name=name, shared=False, **options)(make_app)
    (finding,) = serious(app)
    assert [each.removeprefix("priority in ") for each in finding.subjects] == [
        *("task_default_priority", "task 'annotated'", "task 'urgent'"),
        *("task_routes", "beat_schedule['nightly']"),
    ]


@pytest.mark.parametrize(("count", "end"), [(10, "['9']"), (11, "['9'] and 1 more")])
def test_message_names_at_most_ten_settings(count, end):
    app = make_app(**{BROKER: {str(number): 1 for number in range(count)}})
    (finding,) = findings.merge_findings(check_app(app))
    assert finding.summarize_subjects().endswith(end)


@pytest.mark.parametrize(("namespace", "prefix"), [("CELERY", "CELERY_"), (None, "")])
def test_namespaced_and_old_setting_names_are_checked(namespace, prefix):
    app = without_shared_tasks(Celery(set_as_current=False))
    source = {"URL": AMQP, "HEARTBEAT": 0, "TRANSPORT_OPTIONS": {"global_keyprefix": "a"}}
    source = {f"{prefix}BROKER_{name}": value for name, value in source.items()}
    app.config_from_object(SimpleNamespace(**source), namespace=namespace)
    assert [each.rule for each in check_app(app)] == [Rule.KEY_PREFIX, Rule.HEARTBEATS]


def test_client_logs_each_serious_option_once(caplog):
    options = {"global_keyprefix": "{staging}:", "SessionGrace": 9, "visibility_timeout": 1}
    for _ in range(2):
        app = make_app(f"{RAFTMQ[:-1]}shop", **{BROKER: options, BACKEND: {"confirm_result": True}})
        with pytest.raises(OperationalError):
            app.connection(connect_timeout=0.01).ensure_connection(max_retries=0)
        app.backend.as_uri()
    records = [each for each in caplog.records if each.name == findings.logger.name]
    assert [(each.levelname, each.getMessage().split()[-1]) for each in records] == [
        ("WARNING", "session_grace?"),
        ("WARNING", "option."),
        ("WARNING", "confirm_results?"),
    ]


def test_unreadable_setting_does_not_stop_worker(caplog):
    log_at_startup(make_app(beat_schedule=["nightly"], task_protocol=1))
    assert "cannot check the application's settings" in caplog.text
    assert "need task_protocol=2" in caplog.text


APPLICATION = """
from celery import Celery
app = Celery("shop", include=["shop_tasks"])
app.config_from_object("django.conf:settings", namespace="CELERY")
"""
TASKS = """
from celery import shared_task
print("importing tasks")
@shared_task(priority=1)
def urgent(): pass
"""


def run_check(folder, *arguments, **settings):
    (folder / "shop.py").write_text(APPLICATION)
    (folder / "shop_tasks.py").write_text(TASKS)
    (folder / "settings.py").write_text(f"globals().update({settings!r})")
    return subprocess.run(
        [sys.executable, "-m", "celery", "-A", "shop", "raftmq", "check", *arguments],
        cwd=folder,
        env=python_environment(DJANGO_SETTINGS_MODULE="settings"),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.slow
def test_command_checks_django_project_without_connecting_or_printing_passwords(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"redis://:hunter2@127.0.0.1:{server.getsockname()[1]}/2?password=hunter2"
        options = {"global_keyprefix": "staging:", "sentinel_kwargs": {"password": "hunter2"}}
        done = run_check(
            tmp_path,
            CELERY_BROKER_URL=url,
            CELERY_RESULT_BACKEND=url,
            CELERY_BROKER_WRITE_URL="raftmq://shop:hunter2/hunter2@127.0.0.1//",
            CELERY_REDIS_PASSWORD="hunter2",
            CELERY_BROKER_TRANSPORT_OPTIONS=options,
            RAFTMQ_BEAT={"in_workers": True},
        )
        assert select.select([server], [], [], 0)[0] == []
    assert done.returncode == 1
    assert "ERROR: broker_transport_options['global_keyprefix']\n" in done.stdout, done.stderr
    assert "WARNING: priority in task 'shop_tasks.urgent'\n" in done.stdout
    assert "Did you mean CELERY_RAFTMQ_BEAT?" in done.stdout
    assert "hunter2" not in done.stdout + done.stderr


@pytest.mark.slow
def test_command_succeeds_with_only_notes(tmp_path):
    done = run_check(tmp_path, "--json", CELERY_BROKER_URL=AMQP, RAFTMQ_URL=RAFTMQ)
    assert done.returncode == 0, done.stderr
    row, *promises = json.loads(done.stdout)
    assert {each["level"] for each in promises} == {"note"}
    assert "CELERY_BROKER_URL = " in str(promises) and "ACKS_LATE" not in str(promises)
    assert (row["level"], row["rule"]) == ("note", "priority_order")
    assert row["subjects"] == ["priority in task 'shop_tasks.urgent'"]


@pytest.mark.slow
def test_command_reports_periodic_tasks_left_in_database(tmp_path):
    done = run_check(
        tmp_path, INSTALLED_APPS=["django_celery_beat"], CELERY_BEAT_SCHEDULER="raftmq"
    )
    assert done.returncode == 1
    assert "import-schedules" in done.stdout, done.stderr
