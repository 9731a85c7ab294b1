"""Verifies passwords in background threads, because each check takes about 100 ms."""

import asyncio
from collections.abc import Callable

from broker.core.sessions.logins import Check
from broker.security.credentials import verify_password
from broker.server.allocator import return_large_blocks
from broker.server.engine import Engine
from broker.system.background import report_failure
from broker.system.futures import start_task
from broker.wire.access import PasswordHash

RETRY_S = 0.5
"""Delay before a check is repeated after an error, such as a lack of memory or threads."""


class PasswordChecks:
    """Runs the password checks that the engine requests."""

    def __init__(self, engine: Engine, wake: Callable[[], None]) -> None:
        """Set up the checks. `wake` is called to schedule a loop iteration after each one."""
        self._engine, self._wake = engine, wake

    def run(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start the pending password checks."""
        for check in self._engine.password_checks():
            start_task(loop, self._check(check), "raftmq-password")

    async def _check(self, check: Check) -> None:
        # Giving up would either leak the check's slot or record a correct password as wrong.
        while True:
            try:
                return_large_blocks()
                right = await asyncio.to_thread(_matching, check)
                break
            except Exception as error:  # noqa: BLE001  logged with its traceback
                report_failure("raftmq-password", error)
            await asyncio.sleep(RETRY_S)
        self._engine.finish_password_check(check.number, right)
        self._wake()


def _matching(check: Check) -> PasswordHash | None:
    return next((kept for kept in check.kept if verify_password(check.password, kept)), None)
