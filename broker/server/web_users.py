"""Gives the HTTP server access to the node's users, password checks and audit log."""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from broker.core.metadata.machine import MetadataMachine
from broker.core.sessions.audit_log import RECORDS, merge_recent_records
from broker.core.sessions.combined_status import GatheredStatus
from broker.core.sessions.logins import Origin
from broker.errors import AccessRefused, Code, ResourceExhausted, Unavailable
from broker.http.cookies import Ticket
from broker.security.credentials import Secret
from broker.server.engine import Engine
from broker.server.exposure import Exposure
from broker.system.futures import resolve, start_task
from broker.wire.access import AuditRecord, LoginEnd, UserPut
from broker.wire.features import Release
from broker.wire.plans import TOPOLOGY

AUTH_TIMEOUT_S: Final = 45.0
"""Maximum time that an HTTP request waits for authentication if the cluster doesn't respond."""
LOGOUT_TIMEOUT_S: Final = 5.0
"""Time after which a logout continues in the background, because the cluster doesn't respond."""
PENDING_LOGOUTS_MAX: Final = 1000
RESEND_S: Final = 1.0
CATCH_UP_S: Final = 5.0
"""Maximum time that a cookie from before this node's start waits for the node to catch up."""

_Refusal = tuple[type[Exception], str]
"""The exception class and message with which a login is rejected.

An exception stored in a future would form a cycle with its traceback, which would keep the password
in memory until the next garbage collection.
"""


class WebUsers:
    """The node's implementation of `broker.http.access.UserDirectory`."""

    def __init__(
        self,
        engine: Engine,
        exposure: Exposure,
        secret: Secret,
        own_key: bytes,
        wake: Callable[[], None],
    ) -> None:
        """Connect the HTTP server to the engine.

        `own_key` lets the node's internal clients log in as any user. `wake` schedules a loop
        iteration.
        """
        self.get, self.note = engine.user, engine.audit.record_action
        self._engine, self._exposure, self._secret = engine, exposure, secret
        self.own_key, self._wake = own_key, wake
        self._started_s = time.time()
        self._caught_up: asyncio.Event | None = None  #: set once since the start; None until needed
        self._pending_logouts: dict[Ticket, asyncio.Task[None]] = {}

    def security(self, *, is_remote: bool = False) -> bool | None:
        """Return whether users must log in, or None if the node must first catch up to find out."""
        logins = self._engine.logins
        if logins.is_required(is_remote=is_remote):
            return True if logins.has_users or self._engine.readiness()[0] else None
        return None if self._exposure.is_on() and not self._engine.readiness()[0] else False

    def secrets(self) -> Sequence[bytes]:
        """Return the secrets for signing login cookies.

        Without a cluster secret, a per-process key is used, so logins don't survive a restart.
        """
        return self._secret.lines or (self.own_key,)

    async def records(self) -> list[AuditRecord]:
        """Return the recent audit records of all responding nodes, newest first."""
        told: asyncio.Future[GatheredStatus] = asyncio.get_running_loop().create_future()
        self._engine.gather(RECORDS, partial(resolve, told))
        self._wake()
        return merge_recent_records((await told).known.records)

    async def refresh(self) -> None:
        """Wait until this node has applied all committed changes to users."""
        known: asyncio.Future[_Refusal | None] = asyncio.get_running_loop().create_future()
        self._engine.logins.refresh(partial(resolve, known, None))
        await self._await_result(known)

    async def knows_logouts_since(self, unix_s: int) -> bool:
        """Return False if this node was down since that time, and cannot catch up.

        Only the first cookie waits for the cluster, so that the dashboard works without a majority.
        """
        if unix_s > self._started_s:
            return True
        if self._caught_up is None:
            self._caught_up = asyncio.Event()
            self._engine.logins.refresh(self._caught_up.set)
            self._wake()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._caught_up.wait(), CATCH_UP_S)
        return self._caught_up.is_set()

    def stores_login_ids(self) -> bool:
        """Return whether the cluster can end a login by its ID; see `Ticket.id`."""
        return self._engine.shards[TOPOLOGY].machine.features >= Release.V0_6

    def has_ended(self, ticket: Ticket) -> bool:
        """Return whether this node knows that a login has ended."""
        return ticket in self._pending_logouts or self._is_end_stored(ticket)

    async def end_login(self, ticket: Ticket) -> bool:
        """End a login on all nodes, and return whether the cluster has stored that in time."""
        if self._is_end_stored(ticket):
            return True
        pending = self._pending_logouts
        if ticket not in pending:
            if len(pending) >= PENDING_LOGOUTS_MAX:
                return False
            loop = asyncio.get_running_loop()
            pending[ticket] = start_task(loop, self._store_end(ticket), "raftmq-logout")
            pending[ticket].add_done_callback(lambda _: pending.pop(ticket))
        await asyncio.wait([pending[ticket]], timeout=LOGOUT_TIMEOUT_S)
        return self._is_end_stored(ticket)

    def _is_end_stored(self, ticket: Ticket) -> bool:
        access = self._engine.shards[TOPOLOGY].machine[MetadataMachine].access
        record = access.get(ticket.user)
        if record is None:
            return access.changed > ticket.changed  # otherwise this node has yet to add the user
        if ticket.id:
            return LoginEnd(ticket.user, ticket.ends_s, ticket.id) in access.logouts
        return record.changed > ticket.changed

    async def _store_end(self, ticket: Ticket) -> None:
        # A change that changes nothing advances the user's version, and 0.5.0 can apply it.
        touch = UserPut(0, 0, 0, ticket.user, None, 0, None, new=False)
        command = LoginEnd(ticket.user, ticket.ends_s, ticket.id) if ticket.id else touch
        while ticket.ends_s > time.time():
            # A cookie with an ID can come from a cluster that was restored to before its upgrade.
            if command is touch or self.stores_login_ids():
                self._engine.submit_metadata(command)
            resend_s = time.monotonic() + RESEND_S
            while time.monotonic() < resend_s:
                await asyncio.sleep(RESEND_S / 50)
                if self._is_end_stored(ticket):
                    return

    async def check(self, user: str, password: bytes, origin: Origin) -> None:
        """Verify a user's password.

        Raises:
            AccessRefused: The password is incorrect.
            ResourceExhausted: The login is throttled after too many failed attempts.
            Unavailable: The password could not be checked in time.
        """
        told: asyncio.Future[_Refusal | None] = asyncio.get_running_loop().create_future()

        def deny(code: int, text: str) -> None:
            kind = AccessRefused if code == Code.ACCESS_REFUSED else ResourceExhausted
            resolve(told, (kind, text))

        self._engine.logins.authenticate_user(
            user, password, origin, lambda _: resolve(told, None), deny
        )
        await self._await_result(told)

    async def _await_result(self, told: asyncio.Future[_Refusal | None]) -> None:
        self._wake()
        try:
            refusal = await asyncio.wait_for(told, AUTH_TIMEOUT_S)
        except TimeoutError:
            text = (
                f"authentication timed out: the cluster did not respond within {AUTH_TIMEOUT_S:g} s"
            )
            raise Unavailable(text) from None
        if refusal is not None:
            kind, text = refusal
            raise kind(text)
