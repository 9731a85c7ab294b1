"""The public API of RaftMQ; docs/reference/python.md lists it.

    from raftmq import Client, safe_defaults, unique

Each name is imported on first use. Pytest loads this package in every project that has RaftMQ
installed, and such a project may have its own `broker` module, or patch `ssl` with gevent later.
"""

from importlib import import_module
from typing import TYPE_CHECKING

__all__ = [
    "SECRET_NAMES",
    "Address",
    "Asked",
    "AsyncCache",
    "AsyncElection",
    "AsyncLeadership",
    "AsyncLock",
    "AsyncLocks",
    "AsyncMemoized",
    "Cache",
    "CacheStats",
    "Channel",
    "ChordProgress",
    "Client",
    "Consumer",
    "ConsumerCancelled",
    "Content",
    "Delivery",
    "Election",
    "EndState",
    "Event",
    "Found",
    "Hold",
    "Leadership",
    "Lock",
    "LockState",
    "LockView",
    "MessageView",
    "Outcome",
    "Page",
    "Pending",
    "Pipeline",
    "Policy",
    "QueueInfo",
    "RWLock",
    "RaftMQScheduler",
    "Results",
    "Revoked",
    "SingletonTask",
    "TaskFilter",
    "TaskRun",
    "TaskState",
    "TogetherMiddleware",
    "Watcher",
    "__version__",
    "app_cache",
    "async_task",
    "declare_queues",
    "django_middleware",
    "erase_runs",
    "is_cancelled",
    "parse_url",
    "publish_together",
    "register",
    "report_worker",
    "resumable",
    "run_again",
    "run_interrupted",
    "safe_defaults",
    "schedules",
    "singleton",
    "task_state",
    "together_in_flask",
    "unique",
]

_SOURCES = {
    "broker.client.aio": ("AsyncElection", "AsyncLeadership", "AsyncLock", "AsyncLocks"),
    "broker.client.aio_cache": ("AsyncCache", "AsyncMemoized"),
    "broker.version": ("__version__",),
    "kombu_transport": (
        "Hold",
        "SingletonTask",
        "TaskState",
        "app_cache",
        "async_task",
        "is_cancelled",
        "publish_together",
        "report_worker",
        "resumable",
        "run_interrupted",
        "safe_defaults",
        "schedules",
        "singleton",
        "task_state",
        "unique",
    ),
    "kombu_transport.beat": ("RaftMQScheduler",),
    "kombu_transport.declaring": ("declare_queues",),
    "kombu_transport.options": ("SECRET_NAMES",),
    "kombu_transport.register": ("register",),
    "kombu_transport.together": ("TogetherMiddleware", "django_middleware", "together_in_flask"),
}
"""The modules that provide the names in `__all__`. The remaining names are in `broker.client`."""

if TYPE_CHECKING:
    from broker.client import *
    from broker.client.aio import AsyncElection, AsyncLeadership, AsyncLock, AsyncLocks
    from broker.client.aio_cache import AsyncCache, AsyncMemoized
    from broker.version import __version__
    from kombu_transport import *
    from kombu_transport.beat import RaftMQScheduler
    from kombu_transport.declaring import declare_queues
    from kombu_transport.options import SECRET_NAMES
    from kombu_transport.register import register
    from kombu_transport.together import TogetherMiddleware, django_middleware, together_in_flask
else:
    # Hidden from type checkers, which would otherwise accept misspelled names.
    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        import raftmq._require_broker  # noqa: F401

        source = next((each for each in _SOURCES if name in _SOURCES[each]), "broker.client")
        globals()[name] = value = getattr(import_module(source), name)
        return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
