"""Sample status data for the tests of commands."""

from typing import Any

from broker.wire.status import QueueStatus


def queue(name: str, **fields: Any) -> QueueStatus:
    usual = {"vhost": "/", "shard": 1, "checked_out": 0, "consumers": 0}
    flags = {"durable": True, "exclusive": False, "auto_delete": False}
    return QueueStatus(name=name, **usual | flags | fields)
