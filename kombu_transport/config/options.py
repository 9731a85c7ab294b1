"""Types, defaults and validation for `transport_options`.

Parsing skips unknown options, because Kombu also stores retry policy arguments in this dictionary.
`kombu_transport.check` reports those that have no effect.
"""

from collections.abc import Mapping
from datetime import timedelta
from typing import Any

import msgspec

import kombu_transport.require_broker  # noqa: F401
from broker.client.session.url import Address
from broker.errors import ConfigError
from broker.text.secret_arguments import SECRET_NAMES, words_of
from broker.wire.plain_values import plain
from broker.wire.set_aside import WAIT_MS_MAX

CONNECT_TIMEOUT_S = 4.0
"""Default connection timeout in seconds."""

BEYOND_GRACE_S = 20.0
"""Seconds by which a dead client's session can outlive its grace period.

If the client's node has failed too, the cluster needs time to detect the failure and elect a
leader, and then pauses the grace period of that node's clients.
"""

SILENCE_GRACE_S = 75.0
"""Covers an interruption of a minute, and the time to reconnect after it."""


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """Transport options for one connection. Durations are in seconds."""

    confirm_publish: bool = True
    """Whether each publish waits until a majority of the nodes have written the message to disk. If
    false, publishing is asynchronous, and a failure is raised by the next publish, flush or close.
    """

    request_timeout: float = 10.0
    """Timeout for declarations and similar requests, and the default timeout for a publish."""

    session_grace: float = 5.0
    """Time for which the broker keeps a disconnected session and its unacknowledged messages."""

    reconnect_timeout: float = 15.0
    """Time for which the client tries other nodes after a disconnect before it raises an error.
    If it is not set, a Celery worker keeps trying, and other consumers try for `silence_grace`.
    """

    publish_window: int = 1000
    """Maximum number of unconfirmed messages. Publishing blocks at this limit."""

    publish_window_bytes: int = 64 << 20
    """Maximum total payload size of unconfirmed messages, in bytes."""

    eta_lead: float = 5.0
    """How long before its `eta` a Celery task is delivered. The worker holds the task for the
    remaining time, during which `celery inspect scheduled` lists it.
    """

    read_ahead: bool = False
    """Whether to prefetch up to 64 extra messages, for at most 50 ms each, while a fast consumer
    has a backlog. If this option is unset, Celery workers choose automatically.
    """

    batch_groups: bool = True
    """Whether to publish the tasks of a Celery group or chord header as one batch."""

    crash_limit: int = 20
    """Number of process or worker crashes after which a Celery task fails and is dead-lettered. A
    delivery limit on the queue takes precedence. 0 disables the limit.
    """

    keep_failed: bool = False
    """Whether a worker keeps every permanently failed Celery task in the queue `celery.failed`."""

    unknown_task_wait: float = 3600.0
    """How long a Celery task waits for a deploy if no connected worker has registered it or accepts
    its arguments. It then fails. The default covers a deploy and its rollback. At most 31 days.
    """

    hung_task_after: float = 60.0
    """Shortest run of a Celery task that is reported as hung. The run must also have taken 20 times
    the task's usual p95. 0 disables the warning.
    """

    secret_names: tuple[str, ...] = SECRET_NAMES
    """Arguments and dictionary keys whose names contain one of these as whole words are masked."""

    keep_arguments: bool | None = None
    """True shows the arguments of every run in the task history, and None only those of failed
    runs. False keeps no arguments, error messages or messages of failed tasks. A task's
    `keep_arguments` attribute takes precedence.
    """

    connection_name: str = ""
    """Name that identifies the connection in the management tools."""

    silence_grace: float = SILENCE_GRACE_S
    """The same as `session_grace`, for a client that has gone silent without closing its
    connection. If unset, it is at most an explicit `session_grace` or `reconnect_timeout`.
    """

    publish_timeout: float = 15.0
    """Deadline for sending a Celery task, including reconnecting and retries. At its default, it
    adapts to `request_timeout` and the retry policy.
    """

    queue_order_strategy: object = "round_robin"
    """With "priority", a channel drains its queues in the order in which it subscribed to them.
    Kombu's other strategies, which can be classes, are reported by `kombu_transport.check`.
    """

    def client_arguments(self, connect_timeout: float | None) -> dict[str, Any]:
        """Return the keyword arguments of `Client`, given Kombu's `connect_timeout`."""
        return {
            "timeout": self.request_timeout,
            "connect_timeout": connect_timeout or CONNECT_TIMEOUT_S,
            "grace": self.session_grace,
            "silence_grace": self.silence_grace,
            "reconnect": self.reconnect_timeout,
            "publish_window": self.publish_window,
            "publish_window_bytes": self.publish_window_bytes,
            "name": self.connection_name,
        }


_MAY_BE_ZERO = frozenset(
    {"silence_grace", "eta_lead", "crash_limit", "unknown_task_wait", "hung_task_after"}
)
"""Options that accept 0, in addition to those that default to 0."""


def parse(options: Mapping[str, Any] | None) -> Options:
    """Parse transport options. See `parse_struct` for errors."""
    parsed = parse_struct(options, Options)
    if parsed.unknown_task_wait * 1000 > WAIT_MS_MAX:
        most, wait = WAIT_MS_MAX // 1000, parsed.unknown_task_wait
        raise ConfigError(
            f"option 'unknown_task_wait' must be at most {most} seconds, not {wait:g}"
        )
    for name in parsed.secret_names:
        if not words_of(name):
            raise ConfigError(f"option 'secret_names': {name!r} has no letters or digits")
    return parsed


def with_seconds(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of transport options in which RaftMQ's durations are numbers."""
    return {
        name: value.total_seconds()
        if isinstance(value, timedelta) and name in Options.__struct_fields__
        else value
        for name, value in options.items()
    }


_FILES = {"ca_certs": "ca", "ca_path": "ca", "certfile": "cert", "keyfile": "key"}
_CHECKS = {"cert_reqs": "CERT_NONE", "check_hostname": "False"}
_IGNORED_TLS_KEYS = frozenset({"version", "min_version", "ciphers", "server_hostname"})
_TLS_1_3 = 0x0304  #: `ssl.TLSVersion.TLSv1_3`


def apply_tls_settings(address: Address, wish: object) -> Address:
    """Return the address with an application's RabbitMQ-style or Redis-style TLS settings applied.

    Args:
        address: The parsed URL. Files named in the URL take precedence.
        wish: True, or a dict of file names with the keys `ca_certs`, `certfile` and
            `keyfile`, optionally prefixed with `ssl_`.

    Raises:
        ConfigError: A key is unknown, or a setting would disable certificate verification.
    """
    if not wish:
        return address
    files = {"ca": address.ca, "cert": address.cert, "key": address.key}
    for name, value in wish.items() if isinstance(wish, Mapping) else ():
        key = str(name).removeprefix("ssl_")
        if key in _CHECKS:
            if _is_off(value):
                raise ConfigError(
                    f"ssl (in Celery: broker_use_ssl): {name} is {_CHECKS[key]}, but RaftMQ always "
                    f"verifies certificates: remove it, and set the CA file with ca_certs or "
                    f"with ?ca=FILE in the URL"
                )
        elif key in _FILES:
            files[_FILES[key]] = files[_FILES[key]] or str(value or "")
        elif key not in _IGNORED_TLS_KEYS:
            raise ConfigError(
                f"ssl (in Celery: broker_use_ssl): unknown key {name!r}; use ca_certs, "
                f"certfile and keyfile, or True"
            )
    if address.ca_data:
        files["ca"] = ""
    return msgspec.structs.replace(address, tls=True, **files)


def ignored_tls_keys(wish: object) -> list[str]:
    """Return the keys that `apply_tls_settings` accepts, and whose wish RaftMQ does not meet."""
    given = wish.items() if isinstance(wish, Mapping) else ()
    return [str(name) for name, value in given if _is_unmet(str(name).removeprefix("ssl_"), value)]


def _is_unmet(key: str, value: object) -> bool:
    # Python has no `ssl.PROTOCOL_*` constant above TLS 1.2, which is RaftMQ's minimum.
    if key in ("version", "min_version"):
        return value == _TLS_1_3
    return key in _IGNORED_TLS_KEYS and bool(value)


def _is_off(value: object) -> bool:
    """Return whether a value is False or `ssl.CERT_NONE`, given as a number or a string."""
    if isinstance(value, str):
        return value.upper().removeprefix("CERT_") in ("NONE", "FALSE")
    return value is not None and not value


def parse_struct[T: msgspec.Struct](options: Mapping[str, Any] | None, kind: type[T]) -> T:
    """Validate options and return them as a `kind` struct, ignoring names that it doesn't define.

    Raises `ConfigError` for an invalid value.
    """
    known: dict[str, Any] = {}
    for field in msgspec.structs.fields(kind):
        value = (options or {}).get(field.name)
        if value is not None:
            may_be_zero = field.name in _MAY_BE_ZERO or field.default == 0
            known[field.name] = _validate_option(
                field.name, field.type, value, may_be_zero=may_be_zero
            )
    if "silence_grace" in kind.__struct_fields__:
        limits = (
            known.get(name, SILENCE_GRACE_S) for name in ("session_grace", "reconnect_timeout")
        )
        known.setdefault("silence_grace", min(SILENCE_GRACE_S, *limits))
    return kind(**known)


def limits_reconnecting(options: Mapping[str, Any] | None) -> bool:
    """Return whether the application has chosen when its clients stop reconnecting."""
    return (options or {}).get("reconnect_timeout") is not None


def _validate_option(name: str, kind: Any, value: Any, *, may_be_zero: bool) -> Any:
    kind = bool if kind == bool | None else kind  # None has been skipped as unset
    is_duration = kind is float
    if is_duration and isinstance(value, timedelta):
        value = value.total_seconds()
    try:
        value = msgspec.convert(plain(value), kind)
    except msgspec.ValidationError as error:
        wanted = "a number of seconds or a timedelta" if is_duration else f"of type {kind.__name__}"
        if kind == tuple[str, ...]:
            wanted = "a list of strings"
        raise ConfigError(f"option {name!r} must be {wanted}, not {value!r}") from error
    if kind not in (int, float):
        return value
    if may_be_zero:
        if not 0 <= value < float("inf"):
            raise ConfigError(f"option {name!r} must be 0 or more, not {value!r}")
    elif value <= 0:
        raise ConfigError(f"option {name!r} must be greater than 0, not {value!r}")
    return value
