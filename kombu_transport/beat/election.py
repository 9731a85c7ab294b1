"""Leader election for beat schedulers. The scheduler that holds the lock is active.

An active scheduler returns to standby if its lease expires or it loses the lock. If it resigns,
another scheduler takes over immediately.

The lock is in the `celery-beat` domain, and its name comes from the `raftmq_beat` setting. Before
sending each task, the scheduler checks that it is still active. The check uses only the local clock
and does not block.
"""

import threading
from contextlib import suppress
from enum import Enum
from typing import Any

from celery.utils.log import get_logger

from broker.client import Client, Election, Leadership, LockState
from broker.client.schedules import DOMAIN
from broker.client.session import proven_logins
from broker.errors import LockTimeout, RaftMQError, Unavailable
from kombu_transport.beat.options import BeatOptions
from kombu_transport.runtime.locks import get_app_link

logger = get_logger(__name__)

__all__ = ["DOMAIN", "BeatElection", "BeatState"]


class BeatState(Enum):
    """A scheduler's role in the election."""

    ACTIVE = "active"
    ELECTED = "elected"  #: became active during this call
    UNSURE = "unsure"  #: the lease was not renewed in time, so tasks must not be sent
    STANDBY = "standby"


class BeatElection:
    """This process's part in the leader election. It opens its own session on first use."""

    def __init__(self, app: Any, options: BeatOptions) -> None:
        self._app, self._options = app, options
        self._client: Client | None = None
        self._election: Election | None = None
        self._leadership: Leadership | None = None
        self._logged_leader = ""
        self._withdrawn = threading.Event()

    @property
    def client(self) -> Client:
        """The client whose session holds the lock. Call `state` before you access this property."""
        assert self._client is not None
        return self._client

    @property
    def token(self) -> int:
        """The fencing token of this scheduler's lock, or 0 if it does not hold the lock."""
        return 0 if self._leadership is None else self._leadership.token

    def is_active(self) -> bool:
        """Return whether this scheduler is guaranteed to hold the lock at this moment."""
        return self._leadership is not None and self._leadership.leads

    def state(self, wait: float) -> BeatState:
        """Return the current state, campaigning for up to `wait` seconds if on standby.

        Raises `Unavailable` if the cluster is unreachable.
        """
        if self._leadership is not None:
            state = self._leadership.state
            if state is LockState.VALID:
                return BeatState.ACTIVE
            if state is LockState.JEOPARDY:
                return BeatState.UNSURE
            logger.warning(
                "beat: on standby after losing the scheduler lock (token %d)",
                self._leadership.token,
            )
            self._leadership = None
        election = self._get_election()
        if self._withdrawn.is_set():  # after `_client` is set, so `withdraw` cannot miss it
            return BeatState.STANDBY
        try:
            proven_logins.add(self.client.open().address)
            self._leadership = election.campaign(wait)
        except LockTimeout:
            self._log_leader(election)
            return BeatState.STANDBY
        except RaftMQError:
            if self._withdrawn.is_set():
                return BeatState.STANDBY
            raise
        if self._withdrawn.is_set():  # `withdraw` may have closed the client before the grant
            self.resign()
            return BeatState.STANDBY
        self._logged_leader = ""
        logger.warning(
            "beat: active after acquiring the scheduler lock (token %d)", self._leadership.token
        )
        return BeatState.ELECTED

    def withdraw(self) -> None:
        """Stop campaigning permanently, interrupting a call of `state` in another thread.

        An active scheduler keeps its lock, so that it can save its records before it resigns.
        """
        self._withdrawn.set()
        if self._leadership is None and self._client is not None:
            self._client.close()

    def resign(self) -> None:
        """Resign so that another scheduler can take over immediately. Never raises."""
        self._leadership = None
        if self._client is not None:
            if self._election is not None:
                with suppress(RaftMQError):
                    self._election.resign()
            self._client.close()

    def _get_election(self) -> Election:
        client = get_app_link(self._app, "beat").client()
        if self._election is None or client is not self._client:
            options = self._options
            self._client = client
            self._election = client.election(options.name, ttl=options.ttl, domain=DOMAIN)
        return self._election

    def _log_leader(self, election: Election) -> None:
        with suppress(Unavailable):
            leader = election.leader() or ""
            if leader != self._logged_leader:
                logger.warning("beat: on standby while %s is active", leader or "another scheduler")
                self._logged_leader = leader
