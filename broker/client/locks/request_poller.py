"""Polls the cluster for the status of lock requests, in case a notification was lost.

A domain is polled every 10 s, or every 2 s while it has a waiting request, and immediately after a
reconnect or leader change. Times are in milliseconds on the lease clock. All methods run on the I/O
thread.
"""

from collections.abc import Callable, Collection
from typing import Any

from broker import protocol as p
from broker.client.session.checks import chunked
from broker.client.session.sender import Sender
from broker.errors import RaftMQError
from broker.protocol import REQUESTS_MAX

WAITING_MS = 2_000
HELD_MS = 10_000


class RequestPoller:
    """Schedules and sends the status polls for each lock domain."""

    def __init__(
        self,
        sender: Sender,
        requests: Callable[[Collection[str]], tuple[dict[str, list[int]], set[str]]],
        told: Callable[[int, int, int, Any], None],
    ) -> None:
        """Create a poller with nothing scheduled.

        Args:
            sender: The session's outgoing queue.
            requests: Given some domains, returns the requests to poll in each and the set of
                domains that have a waiting request.
            told: Called with (request, outcome, token, cycle) for each polled request.
        """
        self._sender, self._requests, self._on_status = sender, requests, told
        self._dues: dict[str, int] = {}
        self._under_way: dict[str, int] = {}  #: number of pending polls by domain

    def waits(self, domain: str) -> None:
        """Schedule a status poll for a lock domain in which a request is waiting."""
        self.schedule(domain, self._sender.lease_clock() + WAITING_MS)

    def schedule_for_holder(self, domain: str) -> None:
        """Schedule a status poll for a domain in which a lock is held, if none is scheduled."""
        if domain not in self._dues:
            self._dues[domain] = self._sender.lease_clock() + HELD_MS

    def schedule(self, domain: str, due_ms: int) -> None:
        """Schedule a status poll for a lock domain at `due_ms`, unless one is due earlier."""
        self._dues[domain] = min(due_ms, self._dues.get(domain, due_ms))

    def due_ms(self) -> int | None:
        """Return the time at which the next poll is due, or None."""
        if not self._dues:
            return None
        return min(
            (due for domain, due in self._dues.items() if domain not in self._under_way),
            default=None,
        )

    def send_due_polls(self) -> None:
        """Send the polls that are due, skipping domains that already have one pending."""
        if not self._dues:
            return
        now = self._sender.lease_clock()
        due = dict.fromkeys(
            domain
            for domain, due_ms in self._dues.items()
            if now >= due_ms and domain not in self._under_way
        )
        if not due:
            return
        requests, waiting = self._requests(due.keys())
        for domain in due:
            del self._dues[domain]
            for some in chunked(requests.get(domain, ()), REQUESTS_MAX):
                self.schedule(domain, now + (WAITING_MS if domain in waiting else HELD_MS))
                self._send_poll(domain, some)

    def _send_poll(self, domain: str, requests: tuple[int, ...]) -> None:
        self._under_way[domain] = self._under_way.get(domain, 0) + 1

        def on_response(values: Any) -> None:
            self._finish_poll(domain)
            for request, (outcome, token, cycle) in zip(requests, values, strict=True):
                self._on_status(request, outcome, token, cycle)

        def refused(_: RaftMQError) -> None:
            self._finish_poll(domain)

        self._sender.send(lambda seq: p.AskLocks(seq, domain, requests), on_response, refused)

    def _finish_poll(self, domain: str) -> None:
        self._under_way[domain] -= 1
        if not self._under_way[domain]:
            del self._under_way[domain]
