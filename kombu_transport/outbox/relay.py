"""Publishes outbox rows and deletes them.

A row may be published several times: by the process that wrote it and by the sweeper, or again
after a crash. Its ID is a deduplication ID, so it is queued once.

The queue remembers that ID for `WINDOW_MS`, which would limit it to 12 tasks per second. Once the
deletion of a row has been committed, the next message to the same destination therefore asks the
queue to forget the ID sooner. Only a process that read the row before its deletion can still
publish it then, and none does so more than `SWEEP_TIMEOUT_S` after reading it.
"""

import logging
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, wait
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

import msgspec
from celery.exceptions import SoftTimeLimitExceeded

from broker.client import Client, Pending
from broker.errors import (
    DeadlineExceeded,
    NoRoute,
    NotFound,
    RaftMQError,
    ResourceExhausted,
    Unavailable,
)
from broker.system.futures import call_in_thread
from broker.system.native_threads import after_fork
from broker.wire.deduplication import RELEASED_IDS, RELEASED_MAX, SECOND_ID, SECOND_WINDOW_MS
from kombu_transport.channel import declare_exchange
from kombu_transport.outbox.rows import BATCH_MAX, Declaration, Row, StoredMessage, Table, now_us
from kombu_transport.runtime.locks import get_app_link

logger = logging.getLogger(__name__)

WINDOW_MS: Final = SECOND_WINDOW_MS
COMMIT_TIMEOUT_S: Final = 1.0
"""Maximum time for which a commit waits for the broker."""
SWEEP_TIMEOUT_S: Final = 10.0
OUTAGE_PAUSE_S: Final = 2.0
"""Time after a timeout during which commits leave their rows to the sweeper, instead of waiting."""
FULL_RETRY_US: Final = 5_000_000
REJECTED_RETRY_US: Final = 60_000_000
REMEMBERED_MAX: Final = 1000
"""Maximum number of declarations, and of destinations with deleted rows, that a process tracks."""

_DECLARING: Final = frozenset({"declare_exchange", "declare_queue", "bind_queue"})
_decode = msgspec.msgpack.Decoder(StoredMessage).decode


class _Deadline:
    def __init__(self, seconds: float) -> None:
        self._at = time.monotonic() + seconds

    @property
    def left(self) -> float:
        return max(0.0, self._at - time.monotonic())

    def checked(self) -> float:
        """Return the seconds that are left. Raises `DeadlineExceeded` if there are none."""
        if not (left := self.left):
            raise DeadlineExceeded("the broker did not respond in time")
        return left


class Relay:
    """Sends the outbox rows of one application. Thread-safe."""

    def __init__(self, app: Any) -> None:
        self.link = get_app_link(app, "outbox")
        self._lock = threading.Lock()
        self._opening: dict[Client, Future[Client]] = {}  #: only for the current client
        self._declared: set[bytes] = set()
        self._deleted: dict[tuple[str, str], list[str]] = {}  #: deduplication IDs by destination
        self._paused_until = 0.0

    def send_committed(self, table: Table, ids: Sequence[str]) -> None:
        """Send the rows that a transaction has just written, without raising any error.

        The rows are read back, because a savepoint may have been rolled back, and because the
        sweeper may have sent them long ago if the commit hooks were slow.
        """
        if time.monotonic() < self._paused_until:
            return
        deadline, sent = _Deadline(COMMIT_TIMEOUT_S), 0
        try:
            for at in range(0, len(ids), BATCH_MAX):
                self._send(table, table.by_id(ids[at : at + BATCH_MAX]), deadline)
                sent = at + BATCH_MAX
        except Unavailable as error:
            if not sent:  # otherwise the transaction was only too large to send in time
                self._paused_until = time.monotonic() + OUTAGE_PAUSE_S
                logger.warning("outbox: leaving tasks for a worker to send: %s", error)
        except SoftTimeLimitExceeded:  # raised by a signal handler, and meant for the calling task
            raise
        except Exception:  # the transaction has committed, so its caller must not see an error
            logger.exception("outbox: leaving tasks for a worker to send")

    def sweep(self, table: Table, application: str) -> bool:
        """Send one batch of due rows, and return whether there may be more."""
        deadline = _Deadline(SWEEP_TIMEOUT_S)
        rows = table.due(application, now_us())
        self._send(table, rows, deadline)
        return len(rows) == BATCH_MAX

    def _send(self, table: Table, rows: list[Row], deadline: _Deadline) -> None:
        """Publish rows and delete the confirmed ones. Raises `Unavailable` if others remain."""
        if not rows:
            return
        client = self._connect(deadline)
        confirmed: dict[str, tuple[str, str]] = {}
        rejected: dict[Row, Exception] = {}
        try:
            self._publish(client, rows, deadline, confirmed, rejected)
            # The queue or exchange may have been deleted since this process declared it.
            if missing := [
                row for row in rejected if isinstance(rejected[row], NoRoute | NotFound)
            ]:
                self._declared.clear()
                rejected = {row: error for row, error in rejected.items() if row not in missing}
                self._publish(client, missing, deadline, confirmed, rejected)
        finally:
            if confirmed:
                table.delete(list(confirmed))
                self._note_deleted(confirmed)
        for row, error in rejected.items():
            delay_us = FULL_RETRY_US if isinstance(error, ResourceExhausted) else REJECTED_RETRY_US
            logger.warning(
                "outbox: row %s with task %s was rejected, and is sent again in %d s: %s",
                *(row.id, row.task, delay_us // 1_000_000, error),
            )
            table.postpone(row.id, now_us() + delay_us, ascii(str(error))[1:-1])

    def _connect(self, deadline: _Deadline) -> Client:
        """Return the client once its session is open. Opening continues after the deadline.

        `Client.open` gives up at its timeout, so commits would never connect if resolving a name
        took more than a second.
        """
        with self._lock:
            client = self.link.client()
            opening = self._opening.get(client)
            if opening is None or (opening.done() and opening.exception() is not None):
                opening = call_in_thread(client.open, "raftmq-outbox-connect")
                self._opening = {client: opening}
        if not wait([opening], deadline.left).done:
            raise DeadlineExceeded("no node accepted a connection in time")
        return opening.result()

    def _publish(
        self,
        client: Client,
        rows: list[Row],
        deadline: _Deadline,
        confirmed: dict[str, tuple[str, str]],
        rejected: dict[Row, Exception],
    ) -> None:
        """Publish rows together, and add each one's outcome to `confirmed` or `rejected`."""
        pipeline, failure = client.pipeline(BATCH_MAX), None
        sent: list[tuple[Row, StoredMessage, Pending]] = []
        for row in rows:
            if client.error is not None:  # publishing would reconnect, regardless of the deadline
                failure = Unavailable(f"the session has ended: {client.error}")
                break
            try:
                message = _decode(row.message)
                if message.vhost not in (None, self.link.address.vhost):
                    # Another application has this one's name, and its own sweeper sends the row.
                    raise ValueError(f"it needs a worker in the virtual host {message.vhost!r}")
                self._declare(client, message.declarations, deadline)
                pending = pipeline.publish(
                    message.payload,
                    message.exchange,
                    message.routing_key,
                    mandatory=message.mandatory,
                    priority=message.priority,
                    options=self._options(row.id, message),
                    timeout=deadline.checked(),
                )
                sent.append((row, message, pending))
            except Unavailable as error:
                failure = error
                break
            except (RaftMQError, msgspec.DecodeError, TypeError, ValueError) as error:
                rejected[row] = error
        for row, message, pending in sent:
            try:
                pending.wait(deadline.left)
                confirmed[row.id] = message.exchange, message.routing_key
            except Unavailable as error:
                pending.withdraw()
                failure = error
            except RaftMQError as error:
                rejected[row] = error
        if failure is not None:
            raise failure

    def _declare(
        self, client: Client, declarations: list[Declaration], deadline: _Deadline
    ) -> None:
        transient: set[str] = set()  # deleted when unused, together with their bindings
        for each in declarations:
            options = each.options
            if options.get("auto_delete") or "x-expires" in (options.get("arguments") or ()):
                transient.add(each.args[0])
            key = msgspec.msgpack.encode(each)
            if key in self._declared and transient.isdisjoint(each.args):
                continue
            if each.method not in _DECLARING:
                raise ValueError(f"unknown declaration {each.method!r}")
            declare = getattr(client, each.method)
            if each.method == "declare_exchange":
                declare = partial(declare_exchange, client)
            declare(*each.args, **options, timeout=deadline.checked())
            if len(self._declared) >= REMEMBERED_MAX:
                self._declared.clear()
            self._declared.add(key)

    def _options(self, id: str, message: StoredMessage) -> dict[str, Any]:
        options = dict(message.options)
        # A time to live counts from the call, or from the due time if that is later.
        waited_ms = now_us() // 1000 - max(message.created_ms, options.get("not_before_ms", 0))
        for name in ("ttl_ms", "dead_ttl_ms"):
            if name in options and waited_ms > 0:
                options[name] = max(0, options[name] - waited_ms)
        if "dedup_id" in options:
            options[SECOND_ID] = _deduplication_id(id)
        else:
            options |= {"dedup_id": _deduplication_id(id), "dedup_ms": WINDOW_MS}
        destination = message.exchange, message.routing_key
        with self._lock:
            if deleted := self._deleted.pop(destination, None):
                options[RELEASED_IDS] = deleted[:RELEASED_MAX]
                if rest := deleted[RELEASED_MAX:]:
                    self._deleted[destination] = rest
        return options

    def _note_deleted(self, destinations: dict[str, tuple[str, str]]) -> None:
        with self._lock:
            for id, destination in destinations.items():
                self._deleted.setdefault(destination, []).append(_deduplication_id(id))
            while len(self._deleted) > REMEMBERED_MAX:
                del self._deleted[next(iter(self._deleted))]


def _deduplication_id(row_id: str) -> str:
    return f"outbox:{row_id}"


_relays: WeakKeyDictionary[Any, Relay] = WeakKeyDictionary()


def relay_of(app: Any) -> Relay:
    """Return the application's relay in this process, without connecting."""
    relay = _relays.get(app)
    if relay is None or relay.link is not get_app_link(app, "outbox"):  # a test changed the broker
        relay = _relays[app] = Relay(app)
    return relay


after_fork(_relays.clear)  # another thread may hold a relay's lock
