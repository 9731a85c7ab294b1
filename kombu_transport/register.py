"""Registers `raftmq://` and `raftmqs://` with Kombu.

Kombu has no entry points for transports, but it loads the entry points of the group
`kombu.serializers` whenever `kombu.serialization` is imported. Celery does that, and so does every
program that sends or receives. A program that imports only `kombu.Connection` must import
`kombu_transport` itself. So must a program that was packed without entry points; then this module
also registers the result backend and the commands with Celery.

This module imports the rest of the package as late as possible. It is loaded during Kombu's own
import, and an error here would stop Celery. It must not import `broker`: see `name_collision`.
"""

from __future__ import annotations

import atexit
import logging
import sys
from importlib.metadata import entry_points

from kombu_transport.install import install_with_first_app
from kombu_transport.name_collision import collision_message

SCHEME = "raftmq"
SCHEMES = (SCHEME, "raftmqs")
TRANSPORT = "kombu_transport.transport:Transport"
BACKEND = "kombu_transport.results:RaftMQBackend"

serializer = (None, None, "application/x-raftmq", "utf-8")
"""The entry point passes this serializer to Kombu. It has no encoder and no decoder, because only
the import of this package matters, which registers the scheme."""


def _run_exit_functions() -> None:
    """Close RaftMQ's sessions, if it was used, after the application's own `atexit` functions."""
    run = getattr(sys.modules.get("broker.system.at_exit"), "run_exit_functions", None)
    if run is not None:
        run()


if "broker.system.at_exit" not in sys.modules:  # otherwise it has registered itself, even earlier
    atexit.register(_run_exit_functions)


def register() -> None:
    """Add the schemes to Kombu's table, unless they are there already."""
    try:
        from kombu.transport import TRANSPORT_ALIASES

        for scheme in SCHEMES:
            TRANSPORT_ALIASES.setdefault(scheme, _transport)
        for scheme in ("http", "https"):
            TRANSPORT_ALIASES.setdefault(scheme, _no_broker)
        install_with_first_app()
        if any(not entry_points(group="celery.result_backends", name=each) for each in SCHEMES):
            _register_with_celery()
    except Exception:
        # No error may disturb a Celery that uses another broker.
        logging.getLogger(__name__).exception("cannot register raftmq:// with Kombu")


def _transport() -> str | type:
    """Kombu calls this once for each of RaftMQ's schemes, when a URL first has it."""
    message = collision_message()
    if message is None:
        return TRANSPORT

    from kombu_transport.blocked_transport import BlockedTransport

    BlockedTransport.error = message
    return BlockedTransport


def _no_broker() -> str:
    """Kombu calls this for the URL of a broker that begins with http:// or https://."""
    problem = "http:// is not the URL of a broker"
    if collision_message() is not None:
        raise ValueError(problem)

    from broker.errors import ConfigError

    raise ConfigError(
        f"{problem}. For RaftMQ write raftmq://HOST//, or raftmqs://HOST// "
        "with TLS: programs connect to port 7650, not to the port for HTTP"
    )


def _register_with_celery() -> None:
    """Do the work of missing entry points. Two things are impossible: `celery beat` has no table of
    schedulers, and commands can only be added if Celery's command line is loaded. See
    docs/celery.md."""
    try:
        from celery.app.backends import BACKEND_ALIASES
    except ImportError:  # Kombu alone
        return
    for scheme in SCHEMES:
        BACKEND_ALIASES.setdefault(scheme, BACKEND)
    program = sys.modules.get("celery.bin.celery")
    if program is not None:
        from kombu_transport.plugin import raftmq

        program.celery.add_command(raftmq)
