"""Errors raised through Celery and Kombu, for example by `delay()` and `get()`."""

from kombu_transport.errors import *

__all__ = [
    "BrokerRefused",
    "BrokerUnavailable",
    "ChordNotQueued",
    "ContentTooLarge",
    "LimitReached",
    "MaybeQueued",
    "NotQueued",
    "PublishFailed",
    "ResourceExhausted",
    "ResourceLocked",
    "ResultsUnavailable",
    "StorageFull",
    "Unsendable",
]
