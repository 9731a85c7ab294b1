"""The `raftmq://` result backend for Celery.

Start with `backend.py`. `consumer.py` wakes the callers of `get()`, `chords.py` counts a chord's
parts and sends its body, and `unconfirmed.py` tracks the writes that a worker has not waited for.

The backend class is imported lazily, because the transport also uses this package without Celery.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from kombu_transport.results.backend import RaftMQBackend

__all__ = ["RaftMQBackend"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.backend"), name)
