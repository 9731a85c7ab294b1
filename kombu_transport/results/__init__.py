"""The `raftmq://` result backend for Celery.

Start with `backend.py`. `consumer.py` wakes the callers of `get()`, `chords.py` counts a chord's
parts and sends its body, and `unconfirmed.py` tracks the writes that a worker has not waited for.

The backend class is imported lazily, because the transport also uses this package without Celery.
"""

lazy from kombu_transport.results.backend import RaftMQBackend

__all__ = ["RaftMQBackend"]
