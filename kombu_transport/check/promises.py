"""Decides which of the README's promises hold for an application, and what the others need."""

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from broker.text.formatting import excerpt
from kombu_transport.check.application import is_own_url
from kombu_transport.check.task_options import is_annotated, own_tasks
from kombu_transport.config.checks import BACKEND_OPTIONS, BROKER_OPTIONS
from kombu_transport.config.findings import SUBJECT_CHARS_MAX
from kombu_transport.config.options import (
    SILENCE_GRACE_S,
    Options,
    limits_reconnecting,
    parse,
    parse_struct,
)
from kombu_transport.runtime.link import LinkOptions

_URL: Final = "raftmq://HOST1,HOST2,HOST3//"


class Promise(NamedTuple):
    name: str
    text: str
    changes: list[str]  #: the settings that it still needs; empty if it holds


def check_promises(app: Any) -> list[Promise]:
    """Return all promises for an application with valid options and imported tasks."""
    conf = app.conf
    options = parse(conf[BROKER_OPTIONS])
    broker = []
    if not (is_own_url(conf.broker_read_url) and is_own_url(conf.broker_write_url)):
        broker.append(_assign(conf, "broker_url", _URL))
    if conf.task_always_eager:
        broker.append(_assign(conf, "task_always_eager", False))
    tasks = broker + ([_assign(conf, "task_protocol", 2)] if conf.task_protocol == 1 else [])
    return [
        Promise(
            "failover",
            "A node's failure loses no task or result.",
            [*broker, *_check_failover(app, options)],
        ),
        Promise(
            "interruptions",
            "Interruptions only delay tasks.",
            [*broker, *_check_interruptions(app)],
        ),
        Promise("long_tasks", "There is no visibility timeout, and ETAs wait on disk.", tasks),
        Promise(
            "redelivery",
            "A crashed worker's tasks run again, or fail and are kept.",
            [*tasks, *_check_redelivery(app, options)],
        ),
        Promise(
            "deploys",
            "A new task waits for a worker that has it.",
            [*tasks, *_check_deploys(app, options)],
        ),
        Promise(
            "triage",
            "Failed tasks are grouped by cause, and can be retried.",
            [*tasks, *_check_triage(app, options)],
        ),
    ]


def _check_failover(app: Any, options: Options) -> Iterator[str]:
    if not options.confirm_publish:
        yield _assign_option(app.conf, "confirm_publish", True)
    backend = app.backend_cls or app.conf.result_backend
    if backend and backend != "disabled" and not is_own_url(backend):
        yield f"{_assign(app.conf, 'result_backend', _URL)}  # only for the results"


def _check_interruptions(app: Any) -> Iterator[str]:
    conf = app.conf
    if not conf.task_publish_retry:
        yield _assign(conf, "task_publish_retry", True)
    settings = [BROKER_OPTIONS]
    if is_own_url(app.backend_cls or conf.result_backend):
        settings.append(BACKEND_OPTIONS)
        policy = (conf[BACKEND_OPTIONS] or {}).get("retry_policy")
        if isinstance(policy, Mapping) and policy.get("max_retries") is not None:
            yield f"del {_spell(conf, BACKEND_OPTIONS)}['retry_policy']['max_retries']"
    for setting in settings:
        given = {**(conf[setting] or {}), "reconnect_timeout": None}
        if limits_reconnecting(conf[setting]):
            yield f"del {_spell(conf, setting)}['reconnect_timeout']"
        parsed = parse(given) if setting == BROKER_OPTIONS else parse_struct(given, LinkOptions)
        if max(parsed.silence_grace, parsed.session_grace) < SILENCE_GRACE_S:
            yield _assign_option(conf, "silence_grace", int(SILENCE_GRACE_S), setting)


def _check_redelivery(app: Any, options: Options) -> Iterator[str]:
    if not options.crash_limit:
        yield _assign_option(app.conf, "crash_limit", Options().crash_limit)


def _check_deploys(app: Any, options: Options) -> Iterator[str]:
    if not options.unknown_task_wait:
        yield _assign_option(app.conf, "unknown_task_wait", int(Options().unknown_task_wait))


def _check_triage(app: Any, options: Options) -> Iterator[str]:
    if options.keep_arguments is False:
        yield f"{_assign_option(app.conf, 'keep_arguments', None)}  # can store personal data"
    for task in own_tasks(app):
        if getattr(task, "keep_arguments", None) is False:
            yield _override(task, "keep_arguments", None)


def _override(task: Any, option: str, value: object) -> str:
    where = "task_annotations" if is_annotated(task, option) else "the options"
    return f"{option}={value}  # in {where} of task {excerpt(task.name, SUBJECT_CHARS_MAX)!r}"


def _spell(conf: Any, setting: str) -> str:
    """Return a setting's name in the application's style, because Celery rejects a mixture."""
    if conf.prefix:
        return f"{conf.prefix}{setting}".upper()
    names = (setting, *(convert(setting) for convert in conf._keys))
    return next((name for name in names if name in conf.maps[-1]), setting)  # Celery's defaults


def _assign(conf: Any, setting: str, value: object) -> str:
    return f"{_spell(conf, setting)} = {value!r}"


def _assign_option(conf: Any, option: str, value: object, setting: str = BROKER_OPTIONS) -> str:
    if not conf[setting]:
        return _assign(conf, setting, {option: value})
    return f"{_spell(conf, setting)}[{option!r}] = {value!r}"
