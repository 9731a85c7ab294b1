"""Registers the `raftmq://` and `raftmqs://` schemes with Kombu.

Kombu has no entry point group for transports, but it loads the `kombu.serializers` group whenever
`kombu.serialization` is imported. Celery and every producer or consumer import that module. An
application that imports only `kombu.Connection` must import `kombu_transport` explicitly. So must
an application packaged without entry points, in which case this module also registers the result
backend and the worker's options with Celery.

This module is loaded while Kombu is being imported, and an error here would break Celery, so it
imports the rest of the package as late as possible. It must not import `broker` (see
`name_collision`).
"""

import atexit
import logging
import sys
from importlib.metadata import entry_points

from kombu_transport.install import install_for_apps, install_with_first_app
from kombu_transport.name_collision import collision_message
lazy from broker.errors import ConfigError
lazy from kombu_transport.blocked_transport import BlockedTransport

SCHEME = "raftmq"
SCHEMES = (SCHEME, "raftmqs")
TRANSPORT = "kombu_transport.transport:Transport"
BACKEND = "kombu_transport.results:RaftMQBackend"

serializer = (None, None, "application/x-raftmq", "utf-8")
"""Dummy serializer for the entry point. It has no encoder or decoder, because the entry point
exists only to import this package and thereby register the schemes.
"""


def _run_exit_functions() -> None:
    """Close any RaftMQ sessions after the application's own `atexit` functions have run."""
    run = getattr(sys.modules.get("broker.system.at_exit"), "run_exit_functions", None)
    if run is not None:
        run()


# If `broker.system.at_exit` is already loaded, it has registered its own exit handler.
if "broker.system.at_exit" not in sys.modules:
    atexit.register(_run_exit_functions)


def register() -> None:
    """Add RaftMQ's URL schemes to Kombu, and its extensions to Celery. Idempotent."""
    register_schemes()
    install_for_apps()


def register_schemes() -> None:
    """Do the part of `register` that is safe while Kombu or Celery is being imported."""
    try:
        from kombu.transport import TRANSPORT_ALIASES

        for scheme in SCHEMES:
            TRANSPORT_ALIASES.setdefault(scheme, _transport)
        for scheme in ("http", "https"):
            TRANSPORT_ALIASES.setdefault(scheme, _reject_http_url)
        install_with_first_app()
        if any(not entry_points(group="celery.result_backends", name=each) for each in SCHEMES):
            _register_with_celery()
    except Exception:
        # A failure here must not break an application that uses another broker.
        logging.getLogger(__name__).exception("cannot register raftmq:// with Kombu")


def _transport() -> str | type:
    """Return the transport to use. Kombu calls this once per scheme, on first use."""
    message = collision_message()
    if message is None:
        return TRANSPORT

    BlockedTransport.error = message
    return BlockedTransport


def _reject_http_url() -> str:
    """Raise an error that explains the correct scheme for an http:// or https:// broker URL."""
    problem = "http:// is not a broker URL scheme"
    if collision_message() is not None:
        raise ValueError(problem)

    raise ConfigError(
        f"{problem}. For RaftMQ, use raftmq://HOST//, or raftmqs://HOST// "
        "for TLS. Clients connect to port 7650, not to the HTTP port"
    )


def _register_with_celery() -> None:
    """Register the result backend and the worker's options when entry points are missing.

    The beat scheduler cannot be registered, because Celery has no alias table for schedulers.
    See docs/reference/celery.md.
    """
    try:
        from celery.app.backends import BACKEND_ALIASES
    except ImportError:  # Celery is not installed
        return
    for scheme in SCHEMES:
        BACKEND_ALIASES.setdefault(scheme, BACKEND)
    if "celery.bin.celery" in sys.modules:
        import kombu_transport.plugin  # noqa: F401
