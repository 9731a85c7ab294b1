"""Keeps a worker's copy of the canceled workflows up to date, and acknowledges each change.

The worker's session is marked as a follower when it is opened, and the list is loaded before the
worker consumes. So a cancellation is either in that first load, or its client sees the session and
waits for the acknowledgment. A native thread applies the changes, because a task may be blocking
the main thread.
"""

import logging
from _queue import Empty, SimpleQueue  # gevent and eventlet replace those in `queue`
from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any, Final

from broker.client import Client
from broker.client.result_watches import Watches
from broker.client.session.io_thread import IoThread
from broker.errors import RaftMQError
from broker.protocol import GetResults, PutResult
from broker.system.native_threads import start_thread
from broker.wire import cancellations as wire
from kombu_transport.reconnection import FOLLOWING_WORKER, waiting_until_stopping
from kombu_transport.runtime.canceled_workflows import add_entries
from kombu_transport.worker.monitoring.stacks import pause
from kombu_transport.worker.monitoring.task_monitor import call_from_thread

logger = logging.getLogger(__name__)

RETRY_S: Final = 1.0
OUTAGE_S: Final = 3600.0
"""Timeout of a request. An acknowledgment that was given up could still replace a later one."""
IDLE_S: Final = 1.0
"""Interval at which an idle thread checks whether its session has ended."""

type _Read = Callable[[Sequence[str]], list[bytes | None]]


def following_cancellations(connect: Callable[..., Any], consumer: Any) -> Callable[..., Any]:
    """Wrap the method that opens the connection on which a worker receives its tasks."""

    @wraps(connect)
    def connect_and_follow(*args: Any, **options: Any) -> Any:
        with FOLLOWING_WORKER.set(str(consumer.hostname)):
            connection = connect(*args, **options)
        if isinstance(client := getattr(connection.connection, "broker", None), Client):
            try:
                _Follower(client.io_thread(), client.session).start(client)
            except RaftMQError as error:
                connection.collect()
                raise ConnectionError(f"cannot load the canceled workflows: {error}") from error
        return connection

    return connect_and_follow


class _Follower:
    """Follows the list for as long as one session lasts. A restore can shorten it in between."""

    def __init__(self, io: IoThread, session: int) -> None:
        self._io, self._ack_key = io, f"{wire.ACK_KEY}{session}"
        self._number = self._acknowledged = 0
        self._tails: SimpleQueue[bytes | RaftMQError] = SimpleQueue()

    def start(self, client: Client) -> None:
        with waiting_until_stopping(client.timeout):
            self._apply(client.results.get(wire.TAIL_KEY), client.results.get_many)
        self._watch()
        start_thread(self._run, "raftmq-cancellations")

    def _watch(self) -> None:
        self._io.submit(self._io.part(Watches).add, self, [wire.TAIL_KEY])

    def on_value(self, key: str, value: bytes) -> None:
        self._tails.put(value)

    def on_rejected(self, error: RaftMQError) -> None:
        self._tails.put(error)

    def _run(self) -> None:
        has_warned = False
        while self._io.error is None:
            try:
                value = self._tails.get(timeout=IDLE_S)
                while not self._tails.empty():
                    value = self._tails.get()
                if isinstance(value, RaftMQError):
                    raise value
                self._apply(value, self._read)
                self._acknowledge()
                has_warned = False
            except Empty:
                pass
            except RaftMQError as error:
                pause(RETRY_S)
                if self._io.error is None:
                    log, has_warned = logger.debug if has_warned else logger.warning, True
                    log("Cannot confirm the cancellation of a workflow yet: %s", error)
                    self._watch()  # which reports the current value again

    def _apply(self, value: bytes | None, read: _Read) -> None:
        try:
            tail = wire.decode_tail(value)
        except ValueError as error:  # no client can append to it either
            logger.error("Cannot read the list of canceled workflows: %s", error)
            return
        if tail.number > self._number:
            pages = read(wire.missing_pages(tail, self._number))
            for entries in (*filter(None, pages), wire.newest_entries(tail, self._number)):
                add_entries(entries[: len(entries) - len(entries) % wire.ENTRY.size])
            self._number = tail.number

    def _read(self, keys: Sequence[str]) -> list[bytes | None]:
        """Read pages one by one. A worker is only this far behind after a burst or an outage."""
        return [self._call(GetResults, (key,))[0] for key in keys]

    def _acknowledge(self) -> None:
        if (number := self._number) > self._acknowledged:
            self._call(PutResult, self._ack_key, b"%d" % number, wire.ACK_KEEP_MS)
            self._acknowledged = number

    def _call(self, operation: Callable[..., Any], *fields: object) -> Any:
        return call_from_thread(self._io, lambda seq: operation(seq, *fields), OUTAGE_S)
