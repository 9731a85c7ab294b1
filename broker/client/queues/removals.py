"""Determines whether removed tasks may never reach a final state, because the cluster is full.

A full cluster discards the removed tasks that no worker has finalized, in order to free space.
"""

from collections.abc import Collection

from broker.client.queues.statuses import own_queues
from broker.errors import AccessRefused
from broker.text.formatting import count_text
lazy from broker.client.session.session import Session


class RemovalCheck:
    """Create this before the removal, which may free enough space to hide that it was full."""

    def __init__(self, client: Session, timeout: float | None = None) -> None:
        self._client, self._timeout = client, timeout
        try:
            self._is_full = bool(client.inspect("status", timeout=timeout)["signs"]["no_room"])
        except AccessRefused:  # the role does not cover all virtual hosts
            self._is_full = False

    def unfinalized(self, queues: Collection[str] | None = None) -> int:
        """Return the number of tasks that may be discarded from these queues, or from any."""
        if not self._is_full:
            return 0
        found = own_queues(self._client, timeout=self._timeout)
        return sum(each.unfinalized for each in found if queues is None or each.name in queues)


def unfinalized_lines(count: int) -> list[str]:
    """Describe the result of `RemovalCheck.unfinalized`."""
    text = (
        f"not finalized yet: {count_text(count, 'task')}. The cluster is full, so it may discard "
        "them, which leaves them PENDING without calling their errbacks. "
        "Start a worker for the queue"
    )
    return [text] if count else []
