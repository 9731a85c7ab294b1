"""Errors of the client, locks and caches. For `delay()`, see `raftmq.celery_errors`."""

import raftmq._require_broker  # noqa: F401
from broker.errors import *

__all__ = [
    "AccessRefused",
    "CacheUnavailable",
    "CacheUnreachable",
    "CancellationUnconfirmed",
    "ClientClosed",
    "Code",
    "CommandInvalid",
    "ConfigError",
    "ConnectFailed",
    "ContentTooLarge",
    "DeadlineExceeded",
    "Deadlock",
    "InternalError",
    "InvalidArgument",
    "LockError",
    "LockLost",
    "LockTimeout",
    "MalformedFrame",
    "NoRoute",
    "NotAllowed",
    "NotFound",
    "NotHolder",
    "NotImplementedByBroker",
    "PreconditionFailed",
    "RaftMQError",
    "Refused",
    "ResourceExhausted",
    "ResourceLocked",
    "SessionExpired",
    "StorageFull",
    "Unavailable",
]
