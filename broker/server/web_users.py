"""The node's own client connections for users of HTTP."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from broker.errors import AccessRefused, Code, ResourceExhausted, Unavailable
from broker.security.credentials import Secret
from broker.server.engine import Engine
from broker.server.exposure import Exposure
from broker.sessions.audit_log import RECORDS, newest
from broker.sessions.combined_status import GatheredStatus
from broker.sessions.logins import Origin
from broker.wire.access import AuditRecord

ANSWER_S: Final = 45.0
"""How long an HTTP request may wait for its login, if the cluster does not answer."""

_Refusal = tuple[type[Exception], str]
"""The class and the text of an error. An error in a future would make a cycle with its traceback,
and the password in that would stay until a garbage collection."""


class WebUsers:
    """What the HTTP server has to know of the users; see `broker.http.access.Users`."""

    def __init__(
        self,
        engine: Engine,
        exposure: Exposure,
        secret: Secret,
        own_key: bytes,
        wake: Callable[[], None],
    ) -> None:
        """own_key: see `ClientAuth`. wake: called when the engine has something to do."""
        self.get, self.note = engine.user, engine.audit.decided
        self._engine, self._exposure, self._secret = engine, exposure, secret
        self.own_key, self._wake = own_key, wake

    def security(self) -> bool | None:
        """Return whether users must log in. None: this node has not read enough to know."""
        if self._engine.secured:
            return True
        return None if self._exposure.is_on() and not self._engine.readiness()[0] else False

    def secrets(self) -> Sequence[bytes]:
        """Return those of the cluster. Without one, logins end with this process."""
        return self._secret.lines or (self.own_key,)

    async def records(self) -> list[AuditRecord]:
        """Return the last records of all nodes that answer, the newest first."""
        told: asyncio.Future[GatheredStatus] = asyncio.get_running_loop().create_future()

        def tell(gathered: GatheredStatus) -> None:
            if not told.done():
                told.set_result(gathered)

        self._engine.gather(RECORDS, tell)
        self._wake()
        return newest((await told).known.records)

    async def refresh(self) -> None:
        """Wait until this node knows all changes of users that there have been."""
        known: asyncio.Future[_Refusal | None] = asyncio.get_running_loop().create_future()
        self._engine.logins.refresh(partial(_settle, known))
        await self._answer(known)

    async def check(self, user: str, password: bytes, origin: Origin) -> None:
        """Raise `AccessRefused` if a password is wrong, `Unavailable` if it cannot be checked.

        `ResourceExhausted` says that it is not checked now, because too many were wrong.
        """
        told: asyncio.Future[_Refusal | None] = asyncio.get_running_loop().create_future()

        def deny(code: int, text: str) -> None:
            kind = AccessRefused if code == Code.ACCESS_REFUSED else ResourceExhausted
            _settle(told, (kind, text))

        self._engine.logins.ask(user, password, origin, lambda _: _settle(told), deny)
        await self._answer(told)

    async def _answer(self, told: asyncio.Future[_Refusal | None]) -> None:
        self._wake()
        try:
            refusal = await asyncio.wait_for(told, ANSWER_S)
        except asyncio.TimeoutError:
            text = f"this node could not ask the cluster for the user within {ANSWER_S:g} s"
            raise Unavailable(text) from None
        if refusal is not None:
            kind, text = refusal
            raise kind(text)


def _settle(told: asyncio.Future[_Refusal | None], refusal: _Refusal | None = None) -> None:
    """Give a request its answer, unless it has gone."""
    if not told.done():
        told.set_result(refusal)
