"""Makes cache calls fail immediately during an outage.

A web request makes many cache calls. If each waited for its timeout, an outage would occupy all of
the web server's threads, even if the application can work without its cache.
"""

import logging
import time
from typing import Any, Final

from broker.client.cache.copies import ReadRequest
from broker.client.session.awaiting import WaitStrategy
from broker.client.session.calls import Call
from broker.client.session.io_thread import IoThread
from broker.client.session.session import Session
from broker.errors import CacheUnreachable, ConnectFailed, DeadlineExceeded, RaftMQError
from broker.system.background import daemon_thread

logger = logging.getLogger(__name__)

FAILOVER_S: Final = 3.0
"""Default time after a disconnect during which calls wait for the client to reach another node."""
CHECK_S: Final = 0.25


class CircuitBreaker(WaitStrategy):
    """Waits through a failover. After that, rejects calls until a thread has reconnected."""

    def __init__(self, session: Session, failover_s: float) -> None:
        self._session, self._failover_s = session, failover_s
        self._reason = ""
        #: alive during an outage, but not after a fork
        self._reconnecting = daemon_thread(lambda: None, "raftmq-cache")

    async def io_thread(self, session: Session, timeout: float | None) -> IoThread:
        if not self._reconnecting.is_alive():
            try:
                io = session.io_thread(timeout)
            except ConnectFailed as error:
                self._trip(str(error))
            else:
                if io.disconnected_s <= self._failover_s:
                    return io
                self._trip(io.unavailable_reason)
        raise CacheUnreachable(self._reason)

    async def answer(self, io: IoThread, call: Call, timeout: float | None) -> Any:
        ends = time.monotonic() + (self._session.timeout if timeout is None else timeout)
        while io.disconnected_s <= self._failover_s or call.done:
            left_s = max(0.0, ends - time.monotonic())
            try:
                return io.wait(call, min(left_s, CHECK_S))
            except DeadlineExceeded:
                if left_s <= CHECK_S or call.error is not None:
                    raise DeadlineExceeded("the cache did not respond in time") from None
        self._trip(io.unavailable_reason)
        # A write may still take effect.
        raise (CacheUnreachable if isinstance(call, ReadRequest) else DeadlineExceeded)(
            self._reason
        )

    def _trip(self, reason: str) -> None:
        self._reason = f"the cache is unavailable: {reason}"
        if not self._reconnecting.is_alive():
            thread = daemon_thread(self._reconnect, "raftmq-cache")
            thread.start()
            self._reconnecting = thread
            logger.warning("%s; calls fail until the client has reconnected", self._reason)

    def _reconnect(self) -> None:
        while True:
            try:
                if self._session.open().is_linked:
                    return
            except ConnectFailed:
                pass
            except RaftMQError:  # not an outage, so the next call must report it
                return
            time.sleep(CHECK_S)
