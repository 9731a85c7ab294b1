"""Elects the active scheduler of an application: the one that holds a lock.

    on standby --elected--> active --silent for the ttl, or lock lost--> on standby
                               \\--resigns: another one is active at once

The lock is in the domain `celery-beat`; its name is set in `raftmq_beat`. Before each task the
scheduler checks that it is still active. This check uses only the local clock and does not wait.
"""

from __future__ import annotations

from contextlib import suppress
from enum import Enum
from typing import Any

from celery.utils.log import get_logger

from broker.client import Client, Election, Leadership, LockState
from broker.client.schedules import DOMAIN
from broker.errors import LockTimeout, RaftMQError, Unavailable
from kombu_transport.app.locks import link_of
from kombu_transport.beat.options import BeatOptions

logger = get_logger(__name__)

__all__ = ["DOMAIN", "BeatElection", "BeatState"]


class BeatState(Enum):
    """The state of a scheduler."""

    ACTIVE = "active"
    ELECTED = "elected"  #: active, and elected by this call
    UNSURE = "unsure"  #: its lease was not renewed in time, so it must not send tasks now
    STANDBY = "standby"


class BeatElection:
    """Takes part in the election for this process. It opens a session of its own when it is first
    needed."""

    def __init__(self, app: Any, options: BeatOptions) -> None:
        self._app, self._options = app, options
        self._client: Client | None = None
        self._election: Election | None = None
        self._leadership: Leadership | None = None
        self._seen = ""

    @property
    def client(self) -> Client:
        """The session that holds the lock. Call `state` first."""
        assert self._client is not None
        return self._client

    @property
    def token(self) -> int:
        """The fencing token of this scheduler's lock; 0 if it has none."""
        return 0 if self._leadership is None else self._leadership.token

    def is_active(self) -> bool:
        """Whether this scheduler certainly holds the lock now."""
        return self._leadership is not None and self._leadership.leads

    def state(self, wait: float) -> BeatState:
        """Return the present state. If the scheduler is on standby, wait up to `wait` seconds to be
        elected.

        Raise `Unavailable` if the cluster cannot be reached.
        """
        if self._leadership is not None:
            state = self._leadership.state
            if state is LockState.VALID:
                return BeatState.ACTIVE
            if state is LockState.JEOPARDY:
                return BeatState.UNSURE
            logger.warning(
                "beat: on standby, because this scheduler lost its lock (token %d)",
                self._leadership.token,
            )
            self._leadership = None
        election = self._candidacy()
        try:
            self._leadership = election.campaign(wait)
        except LockTimeout:
            self._log_leader(election)
            return BeatState.STANDBY
        self._seen = ""
        logger.warning(
            "beat: active, because this scheduler has the lock (token %d)", self._leadership.token
        )
        return BeatState.ELECTED

    def end(self) -> None:
        """Resign, so that another scheduler is active at once. This never raises an error."""
        self._leadership = None
        if self._client is not None:
            if self._election is not None:
                with suppress(RaftMQError):
                    self._election.resign()
            self._client.close()

    def _candidacy(self) -> Election:
        client = link_of(self._app, "beat").client()
        if self._election is None or client is not self._client:
            options = self._options
            self._client = client
            self._election = client.election(options.name, ttl=options.ttl, domain=DOMAIN)
        return self._election

    def _log_leader(self, election: Election) -> None:
        with suppress(Unavailable):
            leader = election.leader() or ""
            if leader != self._seen:
                logger.warning(
                    "beat: on standby, because %s is active", leader or "another scheduler"
                )
                self._seen = leader
