"""Formats names and links for health check messages."""

from collections.abc import Sequence
from urllib.parse import quote

from broker.health.rules import NAMES_MAX
from broker.wire.status import QueueStatus


def is_or_are(count: str) -> str:
    return "is" if count.startswith("1 ") else "are"


def list_text(what: str, names: Sequence[str]) -> str:
    """Format a list of names, such as `shard 3` or `shards 1, 2, 3 and 4 more`."""
    shown = ", ".join(names[:NAMES_MAX])
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return f"{what} {shown}" if len(names) == 1 else f"{what}s {shown}{more}"


def queue_names(queues: Sequence[QueueStatus]) -> str:
    names = [
        f"'{queue.name}'" + (f" of virtual host '{queue.vhost}'" if queue.vhost != "/" else "")
        for queue in queues
    ]
    return list_text("queue", names)


def queue_link(queues: Sequence[QueueStatus]) -> str:
    if len(queues) > 1:
        return "/queues"
    return f"/queues/{quote(queues[0].vhost, safe='')}/{quote(queues[0].name, safe='')}"
