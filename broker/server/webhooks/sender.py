"""Sends the requests for one URL, with retries, and records their outcomes in shard 0."""

import asyncio
import logging
import time
from functools import partial
from typing import Final

from broker.config import Config
from broker.core.metadata.webhooks import WebhookRecord
from broker.health.announcements import MINUTE
from broker.health.webhook_message import encode_message
from broker.server.engine import Engine
from broker.server.webhooks.request import RequestOutcome, send_request, timed_out
from broker.system.futures import call_in_thread
from broker.wire.webhooks import WebhookOutcome, webhook_name

FAILURES_REPORTED: Final = 3
"""Number of consecutive failed requests that causes a health warning."""
REJECTIONS_MAX: Final = 3
"""Number of rejections after which a message is dropped, because it blocks all later ones."""
BACKOFF_CHECKS_MAX: Final = 5 * MINUTE

log = logging.getLogger("raftmq.node")


class WebhookSender:
    """Sends one request at a time to the webhook or to the heartbeat URL."""

    def __init__(self, config: Config, engine: Engine, *, heartbeat: bool) -> None:
        self._config, self._engine, self._heartbeat = config, engine, heartbeat
        self.healthy_until = 0.0  #: monotonic time until which heartbeats may be sent
        self._id = self._failures = 0
        self._message, self._rejections = "", 0  #: the latest message's ID, and its rejections
        self._next = 0.0  #: monotonic time before which only tests are sent
        self._unrecorded: WebhookOutcome | None = None
        self._request: asyncio.Future[RequestOutcome] | None = None

    async def send_due(self) -> None:
        """Send the next request, if one is due and this node leads shard 0."""
        record = self._engine.webhooks.get(heartbeat=self._heartbeat)
        if record is None:
            return
        if record.id != self._id:
            self._id, self._failures, self._next, self._unrecorded = record.id, 0, 0.0, None
        if self._unrecorded is not None and not _is_recorded(self._unrecorded, record):
            # This also reaches a new leader, which would otherwise repeat the message.
            self._engine.submit_metadata(self._unrecorded)
            return
        self._unrecorded, now = None, time.monotonic()
        if not self._engine.metadata_term:
            return
        if record.tests_requested > record.tests_done:
            await self._send_test(record)
        elif now >= self._next and (record.undelivered or now < self.healthy_until):
            await self._send_regular(record)

    async def _send_test(self, record: WebhookRecord) -> None:
        number = record.tests_requested
        id = f"{record.since_ms:x}-test-{number}"
        body = encode_message(self._config.cluster_name, id, time.time_ns() // 1_000_000, [])
        outcome = await self._send(record.url, body)
        if outcome.is_accepted and self._failures:
            self._failures, self._next = 0, 0.0
        response = f"{outcome.summary}: {outcome.body}" if outcome.body else outcome.summary
        failure = "" if outcome.is_accepted else outcome.summary
        self._record(WebhookOutcome(record.id, failure, test=number, response=response))

    async def _send_regular(self, record: WebhookRecord) -> None:
        id, cluster = f"{record.since_ms:x}-{record.messages}", self._config.cluster_name
        body = encode_message(
            cluster, id, record.message_ms, record.undelivered, _dashboard_url(self._config)
        )
        outcome = await self._send(record.url, body)
        self._failures = 0 if outcome.is_accepted else self._failures + 1
        checks = wait_in_checks(self._failures, heartbeat=self._heartbeat)
        wait_s = max(checks * self._config.webhook_check_ms / 1000, outcome.retry_after_s)
        self._next = time.monotonic() + wait_s
        if id != self._message:
            self._message, self._rejections = id, 0
        self._rejections += outcome.is_rejected
        if record.undelivered and outcome.is_rejected and self._rejections >= REJECTIONS_MAX:
            log.warning("dropped message %s, which the webhook rejects: %s", id, outcome.summary)
            self._record(WebhookOutcome(record.id, outcome.summary, delivered=record.messages))
        elif not outcome.is_accepted:
            name = webhook_name(self._heartbeat)
            log.warning("a request to the %s failed and will be retried: %s", name, outcome.summary)
            if self._failures >= FAILURES_REPORTED and outcome.summary != record.failure:
                self._record(WebhookOutcome(record.id, outcome.summary))
        elif record.undelivered or record.failure:
            self._record(WebhookOutcome(record.id, "", delivered=record.messages))

    async def _send(self, url: str, body: bytes) -> RequestOutcome:
        timeout_s = self._config.webhook_timeout_ms / 1000
        if self._request is not None and not self._request.done():
            # A host name lookup cannot be interrupted, and threads must not accumulate.
            return timed_out(timeout_s)
        send = partial(send_request, url, None if self._heartbeat else body, timeout_s)
        self._request = request = asyncio.wrap_future(call_in_thread(send, "raftmq-webhook"))
        await asyncio.wait([request], timeout=timeout_s + 1)
        return request.result() if request.done() else timed_out(timeout_s)

    def _record(self, outcome: WebhookOutcome) -> None:
        self._unrecorded = outcome
        self._engine.submit_metadata(outcome)


def _dashboard_url(config: Config) -> str:
    own = f"{'https' if config.tls_cert else 'http'}://{config.dashboard_address}"
    return f"{config.dashboard_url.rstrip('/') or own}/"


def wait_in_checks(failures: int, *, heartbeat: bool) -> int:
    """Return the number of check intervals until the next request, given consecutive failures."""
    if not failures:
        return MINUTE if heartbeat else 0
    return min(1 << min(failures - 1, 10), MINUTE if heartbeat else BACKOFF_CHECKS_MAX)


def _is_recorded(outcome: WebhookOutcome, record: WebhookRecord) -> bool:
    if outcome.test:
        return record.tests_done >= outcome.test
    if outcome.delivered:
        return record.messages > outcome.delivered or not record.undelivered
    return record.failure == outcome.failure
