"""The options in `transport_options`, with their types and defaults.

Kombu also puts the arguments of retry policies into this dict, and a program may have options of
another transport there. So unknown options are ignored. If one resembles an option of RaftMQ, a
warning names it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from difflib import get_close_matches
from functools import cache
from importlib import import_module
from typing import Any, TypeVar

import msgspec

from broker.client.session.url import Address
from broker.errors import ConfigError
from broker.wire.plain_values import plain

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 4.0
"""Longest time for connecting, unless the program sets another."""

BEYOND_GRACE_S = 20.0
"""A session without a client may live this much longer than its grace: the cluster must notice that
its node has stopped too and elect a leader, and then the grace pauses for that node's clients."""


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The options of one connection. Durations are in seconds."""

    confirm_publish: bool = True
    """Wait in every publish until a majority of the nodes has the message on disk. If this is
    false, publishing does not wait, and the next publish, flush or close raises the error of a
    message that failed."""

    request_timeout: float = 10.0
    """Longest time for a declaration or a similar call, and for a publish without a timeout."""

    session_grace: float = 5.0
    """How long the broker keeps the session, with its unsettled messages, after the connection
    broke."""

    reconnect_timeout: float = 15.0
    """After a lost connection, the client looks for another node for this long. Then it raises an
    error."""

    publish_window: int = 1000
    """Most unconfirmed messages at a time. Publishing waits while there are more."""

    publish_window_bytes: int = 64 << 20
    """Most unconfirmed bytes of payload at a time."""

    eta_lead: float = 5.0
    """The broker delivers a Celery task this long before its `eta`, and the worker waits for the
    rest. During that time `celery inspect scheduled` shows the task."""

    read_ahead: bool = False
    """While a consumer needs less than 3 ms for a message, fetch 32 more than the prefetch count.
    Celery's workers set this option if their `worker_prefetch_multiplier` is above 1."""

    batch_groups: bool = True
    """Publish the tasks of a Celery group, and of a chord's header, in one batch."""

    crash_limit: int = 20
    """A Celery task that crashes its process or worker this often fails and is kept as a dead
    letter, unless its queue has a delivery limit. 0 turns this off."""

    connection_name: str = ""
    """Shown by the broker's tools."""


_MAY_BE_ZERO = frozenset({"eta_lead", "crash_limit"})
"""Options that may be 0, besides those whose default is 0."""

_OF_OTHERS = frozenset({"connect_timeout", "ssl"})
"""Options of the result backend and of other transports whose names resemble one of RaftMQ's."""
_ALIKE = 0.85
_OF_REDIS_PRIORITIES = frozenset({"priority_steps", "queue_order_strategy"})

T = TypeVar("T", bound=msgspec.Struct)


def parse(options: Mapping[str, Any] | None) -> Options:
    """Return the options of a transport, see `parsed`. Warn if the name of an option may be
    misspelled, or says that priorities are reversed."""
    for name in options or ():
        if name not in Options.__struct_fields__ and name not in _OF_OTHERS:
            _warn_if_mistyped(str(name))
    return parsed(options, Options)


@cache  # warns once for each name, not for each connection
def _warn_if_mistyped(name: str) -> None:
    if name in _OF_REDIS_PRIORITIES:
        logger.warning(
            "the transport option %r is for Redis, where priority 0 is the most urgent. With "
            "RaftMQ 9 is: reverse the priorities of your tasks, and remove the option",
            name,
        )
    typed = name.lower().replace("-", "_")
    for meant in get_close_matches(typed, Options.__struct_fields__, 1, _ALIKE):
        logger.warning("unknown transport option %r is ignored; did you mean %r?", name, meant)


_FILES = {"ca_certs": "ca", "ca_path": "ca", "certfile": "cert", "keyfile": "key"}
_CHECKS = {"cert_reqs": "CERT_NONE", "check_hostname": "False"}
_NOT_NEEDED = frozenset({"version", "min_version", "ciphers", "server_hostname"})


def encrypted(address: Address, wish: object) -> Address:
    """Return the address with the TLS settings of a program, which may be those for RabbitMQ or
    Redis.

    wish: True, or a dict with the names of files: `ca_certs`, `certfile`, `keyfile`, each also with
    the prefix `ssl_`. The URL takes precedence. Raise `ConfigError` for an unknown key, and if a
    setting would switch off the check of certificates.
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
                    f"checks certificates: remove it, and set the CA's file with ca_certs, or "
                    f"with ?ca=FILE in the URL"
                )
        elif key in _FILES:
            files[_FILES[key]] = files[_FILES[key]] or str(value or "")
        elif key not in _NOT_NEEDED:
            raise ConfigError(
                f"ssl (in Celery: broker_use_ssl): unknown key {name!r}; use ca_certs, "
                f"certfile and keyfile, or True"
            )
    return msgspec.structs.replace(address, tls=True, **files)


def _is_off(value: object) -> bool:
    """Return whether this is `ssl.CERT_NONE`, as a number or a word, or False."""
    if isinstance(value, str):
        return value.upper().removeprefix("CERT_") in ("NONE", "FALSE")
    return value is not None and not value


def parsed(options: Mapping[str, Any] | None, kind: type[T]) -> T:
    """Return the known options. Raise `ConfigError` if one has a value of the wrong type."""
    known: dict[str, Any] = {}
    for field in msgspec.structs.fields(kind):
        value = (options or {}).get(field.name)
        if value is not None:
            may_be_zero = field.name in _MAY_BE_ZERO or field.default == 0
            known[field.name] = _checked(field.name, field.type, value, may_be_zero=may_be_zero)
    return kind(**known)


def _checked(name: str, kind: Any, value: Any, *, may_be_zero: bool) -> Any:
    try:
        value = msgspec.convert(plain(value), kind)
    except msgspec.ValidationError as error:
        raise ConfigError(
            f"option {name!r} must be of type {kind.__name__}, not {value!r}"
        ) from error
    if kind not in (int, float):
        return value
    if may_be_zero:
        if not 0 <= value < float("inf"):
            raise ConfigError(f"option {name!r} must be 0 or more, not {value!r}")
    elif value <= 0:
        raise ConfigError(f"option {name!r} must be greater than 0, not {value!r}")
    return value


def __getattr__(name: str) -> Any:
    """Keep the former import path of `safe_defaults`. The import is lazy to avoid a cycle."""
    if name == "safe_defaults":
        return import_module("kombu_transport").safe_defaults
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
