"""Logs consumers that disconnected unexpectedly, along with their in-flight message counts.

When a session's grace period expires, its in-flight messages are counted. The loss is logged once
the metadata shard has closed the session. If the client reconnects first, nothing is logged.

Message counts are included only if this node hosts all shards, since they would otherwise be
incomplete. Clients that only publish or wait for results are not logged, because they leave nothing
behind and a Celery worker ends many such processes each time it stops.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from broker.core.cluster.cluster import Cluster
from broker.text.formatting import excerpt


class _LostClient(NamedTuple):
    worker: str
    program: str
    pid: str
    host: str
    returned: int | None  #: requeued messages; None if this node does not host all shards
    lost: int | None  #: running tasks


class LostClients:
    """Tracks and logs the consumers whose sessions this node has expired."""

    def __init__(
        self, cluster: Cluster, held: Iterable[Callable[[int], list[tuple[int, bool]]]]
    ) -> None:
        """Create the tracker. `held` contains each service's `in_flight_counts` method."""
        self._cluster, self._held = cluster, tuple(held)
        self._expected: dict[int, _LostClient] = {}

    def track_closing(self, session: int, worker: str = "") -> None:
        """Count a session's in-flight messages before it is closed.

        `worker` is the Celery worker's name, or "" for other clients.
        """
        record = self._cluster.registry.get(session)
        consumers = [count for held in self._held for count in held(session)]
        if record is not None and (worker or consumers):
            knows_all = len(self._cluster.shards) == self._cluster.config.shards
            said = record.client
            self._expected[session] = _LostClient(
                worker=excerpt(worker),
                program=excerpt(said.get("program") or said.get("product") or "a client"),
                pid=excerpt(said.get("pid", "?")),
                host=excerpt(said.get("hostname", "?")),
                returned=sum(n for n, runs in consumers if not runs) if knows_all else None,
                lost=sum(n for n, runs in consumers if runs) if knows_all else None,
            )

    def on_reconnected(self, session: int) -> None:
        """Stop tracking a session whose client has reconnected."""
        self._expected.pop(session, None)

    def on_session_ended(self, session: int) -> None:
        """Log the loss of a tracked session now that the metadata shard has closed it."""
        client = self._expected.pop(session, None)
        if client is None:
            return
        name = f"{client.worker} ({client.program})" if client.worker else client.program
        where = f"process {client.pid} on {client.host}"
        self._cluster.log(f"{name}, {where}, disconnected unexpectedly{_messages(client)}")


def _messages(client: _LostClient) -> str:
    """Return the log suffix that counts requeued messages and lost tasks, or "" if unknown."""
    if client.returned is None:
        return ""
    text = f"; {client.returned} message{' was' if client.returned == 1 else 's were'} requeued"
    if not client.lost:
        return text
    return f"{text}, {client.lost} running task{' was' if client.lost == 1 else 's were'} lost"
