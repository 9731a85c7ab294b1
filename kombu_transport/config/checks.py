"""Checks of virtual hosts and transport options, which every client runs before it connects."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final
from urllib.parse import quote

from broker.client.session.url import Address
from kombu_transport.config.findings import Finding, report, report_unknown
from kombu_transport.config.options import Options, ignored_tls_keys
from kombu_transport.config.rules import BY_OPTION, Level, Rule

BROKER_OPTIONS: Final = "broker_transport_options"
BACKEND_OPTIONS: Final = "result_backend_transport_options"

_RETRY_KEYS: Final = ("max_retries", "interval_start", "interval_step", "interval_max")
_BROKER_NAMES: Final = (*Options.__struct_fields__, *_RETRY_KEYS, "errback", "callback", "ssl")
"""The options that RaftMQ's transport or Kombu itself reads."""
_CHECKED_BY_VALUE: Final = ("login_method", "priority_steps", "queue_order_strategy")
_REDIS_PRIORITY_STEPS: Final = ([0, 3, 6, 9], (0, 3, 6, 9))


def _is_database_number(vhost: str) -> bool:
    return vhost.isdecimal() and len(vhost) <= 2


def check_vhost(vhost: str) -> Iterator[Finding]:
    subject = f"the URL selects virtual host {vhost!r}"
    if _is_database_number(vhost):
        yield report(Rule.DATABASE_NUMBER, subject)
    elif "," in vhost:
        yield report(Rule.NODES_IN_PATH, subject)


def check_tls(subject: str, settings: object) -> Iterator[Finding]:
    for name in ignored_tls_keys(settings):
        yield report(Rule.TLS_TUNING, f"{subject}[{name!r}]")


def check_login_method(subject: str, method: object, *, has_login: bool = False) -> Finding:
    """`has_login` means that RaftMQ's URL has a user, which replaces any other way to log in."""
    is_replaced = has_login or method in ("PLAIN", "AMQPLAIN")
    return report(Rule.UNUSED_LOGIN if is_replaced else Rule.LOGIN, subject)


def check_result_tls(conf: Any, *, has_tls: bool) -> Iterator[Finding]:
    if conf.get("redis_backend_use_ssl") and not has_tls:
        yield report(Rule.RESULT_TLS, "redis_backend_use_ssl")


def check_broker_options(options: Mapping[str, Any], address: Address) -> Iterator[Finding]:
    for name, value in options.items():
        subject = f"{BROKER_OPTIONS}[{name!r}]"
        if value is None:
            continue
        if BY_OPTION.get(name) is Rule.KEY_PREFIX:
            yield _check_isolation(subject, name, value, address)
        elif name == "priority_steps":
            is_default = value in _REDIS_PRIORITY_STEPS
            yield report(Rule.PRIORITY_ORDER if is_default else Rule.PRIORITY_REVERSED, subject)
        elif name == "login_method":
            yield check_login_method(subject, value)
        elif name in BY_OPTION and value and BY_OPTION[name].value.level > Level.NOTE:
            yield report(BY_OPTION[name], subject)
        elif name == "queue_order_strategy" and value not in ("round_robin", "priority"):
            yield report(Rule.QUEUE_ORDER, subject)
        elif name in ("max_retries", "connect_retries_timeout"):
            yield report(Rule.PUBLISH_RETRIES, subject)
        else:
            yield from _check_option(subject, name, value, _BROKER_NAMES)


def _check_isolation(subject: str, name: str, value: object, address: Address) -> Finding:
    """Check an option by which another broker separates applications."""
    in_url = {"virtual_host": address.vhost, "userid": address.user}.get(name)
    if not value or str(value) == in_url:
        return report(Rule.UNNEEDED, subject)
    # Applications that shared a Redis database keep its number when only the scheme changes.
    if address.vhost != "/" and not _is_database_number(address.vhost):
        return report(Rule.REPLACED_PREFIX, subject)
    vhost = value.strip("{}:._-/ ") if isinstance(value, str) else ""
    vhost = "" if _is_database_number(vhost) else vhost
    return report(Rule.KEY_PREFIX, subject, VHOST=quote(vhost, safe="") or "VHOST")


def check_backend_options(options: Mapping[str, Any], fields: Collection[str]) -> Iterator[Finding]:
    """Check the options of the result backend, whose connection reads those in `fields`."""
    known = (*fields, "global_keyprefix", "retry_policy", "ssl")
    for name, value in options.items():
        subject = f"{BACKEND_OPTIONS}[{name!r}]"
        if name == "global_keyprefix" and value:
            yield report(Rule.RESULT_PREFIX, subject)
        elif name == "retry_policy" and isinstance(value, Mapping):
            for key in value:
                if key == "timeout" and value[key]:
                    yield report(Rule.RESULT_RETRIES, f"{subject}[{key!r}]")
                elif key not in _RETRY_KEYS and value[key]:
                    yield report_unknown(f"{subject}[{key!r}]", key, _RETRY_KEYS)
        else:
            yield from _check_option(subject, name, value, known)


def _check_option(
    subject: str, name: str, value: object, known: Collection[str]
) -> Iterator[Finding]:
    if name == "ssl":
        yield from check_tls(subject, value)
    elif name in known or value is None:
        return
    elif name in BY_OPTION and BY_OPTION[name].value.level is Level.NOTE:
        yield report(BY_OPTION[name], subject)
    elif name in (*BY_OPTION, *_CHECKED_BY_VALUE):
        yield report(Rule.UNNEEDED, subject)  # here, it had no effect before either
    else:
        yield report_unknown(subject, name, known)
