"""Gives the HTTP server access to the node's users, password checks and audit log."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from broker.core.sessions.audit_log import RECORDS, merge_recent_records
from broker.core.sessions.combined_status import GatheredStatus
from broker.core.sessions.logins import Origin
from broker.errors import AccessRefused, Code, ResourceExhausted, Unavailable
from broker.security.credentials import Secret
from broker.server.engine import Engine
from broker.server.exposure import Exposure
from broker.system.futures import resolve
from broker.wire.access import AuditRecord

AUTH_TIMEOUT_S: Final = 45.0
"""Maximum time that an HTTP request waits for authentication if the cluster doesn't respond."""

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
        except asyncio.TimeoutError:
            text = (
                f"authentication timed out: the cluster did not respond within {AUTH_TIMEOUT_S:g} s"
            )
            raise Unavailable(text) from None
        if refusal is not None:
            kind, text = refusal
            raise kind(text)
