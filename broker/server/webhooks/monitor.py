"""Runs the health checks on the leader of shard 0 while a webhook or heartbeat URL is set.

The event loop only schedules the work. Checks, schedule scans and requests run in threads.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, NoReturn
from urllib.parse import quote

from broker.actions.tasks.schedule.failed_jobs import FAILED_MAX, find_failed_jobs
from broker.actions.tasks.schedule.overdue import overdue_applications
from broker.client import Client
from broker.config import Config
from broker.core.sessions.combined_status import GatheredStatus
from broker.errors import RaftMQError, Refused
from broker.health.announcements import CHECK_S, MINUTE, WarningTracker
from broker.health.observations import Observation, OverdueSchedules, observe
from broker.health.rules import ScheduleWarning
from broker.health.schedules import VHOSTS_MAX, checked_vhosts, subject_of, unchecked_warning
from broker.http.client_pool import ANONYMOUS_ADMIN, UserClient, own_url
from broker.server.engine import Engine
from broker.server.webhooks.sender import WebhookSender
from broker.system.background import reporting_failure
from broker.system.futures import call_in_thread, resolve
from broker.wire.webhooks import WebhookAnnounce

POLL_S: Final = 0.5
"""Longest interval at which a sender checks for a message or a requested test."""
SCHEDULE_VHOSTS_MAX: Final = VHOSTS_MAX
JOBS_BUDGET_S: Final = 60.0
"""Time limit for checking the scheduled jobs of one virtual host."""
JOBS_PAUSE: Final = 50
JOBS_PAUSE_MAX_S: Final = 600.0
"""A slow check of the jobs is repeated after this multiple of its duration, up to the maximum."""


class HealthMonitor:
    """Announces health warnings and sends heartbeats."""

    def __init__(
        self, config: Config, engine: Engine, address: str, ca: str | None, key: bytes
    ) -> None:
        """`address`, `ca` and `key` let the monitor connect to its own node as a client."""
        self._config, self._engine, self._key = config, engine, key
        self._url = partial(own_url, address, ca)
        self._check_s = config.webhook_check_ms / 1000
        self._webhook = WebhookSender(config, engine, heartbeat=False)
        self._heartbeat = WebhookSender(config, engine, heartbeat=True)
        self._tracker = WarningTracker()
        self._tracked = (0, 0)  #: the term and the webhook ID that `_tracker` belongs to
        self._vhosts: Sequence[str] | None = None
        self._overdue: OverdueSchedules | None = None
        self._jobs: dict[str, list[ScheduleWarning]] = {}  #: by virtual host
        self._jobs_due: dict[str, float] = {}  #: monotonic time of each one's next check
        self._client: Client | None = None

    async def run(self) -> None:
        """Run until canceled."""
        poll_s = min(POLL_S, self._check_s)
        try:
            await asyncio.gather(
                _repeat(self._check_health, self._check_s),
                _repeat(self._check_schedules, MINUTE * self._check_s),
                _repeat(self._webhook.send_due, poll_s),
                _repeat(self._heartbeat.send_due, poll_s),
            )
        finally:
            if (client := self._client) is not None:
                client.collect()  # the stopping node would not confirm a regular close

    async def _check_health(self) -> None:
        engine = self._engine
        term = engine.metadata_term
        if not term or not any(engine.webhooks):
            self._vhosts = self._overdue = None
            self._jobs, self._jobs_due = {}, {}
            return
        gathered: asyncio.Future[GatheredStatus] = asyncio.Future()
        engine.gather("status", partial(resolve, gathered))
        reports = await gathered
        seen, self._vhosts = await asyncio.wrap_future(
            call_in_thread(lambda: self._observe(reports), "raftmq-webhook")
        )
        if engine.metadata_term != term:
            return
        valid_s = 2 * self._check_s
        self._heartbeat.healthy_until = time.monotonic() + valid_s if seen.is_healthy else 0.0
        if (record := engine.webhooks.get(heartbeat=False)) is None:
            return
        if self._tracked != (term, record.id):
            self._tracked, self._tracker = (term, record.id), WarningTracker()
        if events := self._tracker.update(seen, record.announced, can_send=not record.undelivered):
            engine.submit_metadata(WebhookAnnounce(record.id, record.messages + 1, events))

    def _observe(self, reports: GatheredStatus) -> tuple[Observation, list[str]]:
        status = reports.status()
        overdue, (vhosts, jobs) = self._overdue, checked_vhosts(status)
        jobs += [each for vhost in vhosts for each in self._jobs.get(vhost, ())]
        return observe(status, reports.known.signs, self._config.shards, overdue, jobs), vhosts

    async def _check_schedules(self) -> None:
        if (vhosts := self._vhosts) and self._engine.webhooks.get(heartbeat=False):
            self._overdue = await asyncio.wrap_future(
                call_in_thread(lambda: self._find_overdue(vhosts), "raftmq-webhook")
            )

    def _find_overdue(self, vhosts: Sequence[str]) -> OverdueSchedules | None:
        found: dict[tuple[str, str], str] = {}
        for vhost in vhosts:
            try:
                url = self._url(quote(vhost, safe=""))
                self._client = client = UserClient(url, ANONYMOUS_ADMIN, self._key)
                with client:
                    for each in overdue_applications(client):
                        found[each.app, vhost] = each.text
                    if time.monotonic() >= self._jobs_due.get(vhost, 0.0):
                        self._check_jobs(client, vhost)
            except RaftMQError as error:
                self._record_jobs(vhost, [unchecked_warning(vhost, str(error))], is_cut_short=True)
                if not isinstance(error, Refused):
                    return None  # the cluster is unavailable, so the others would time out too
                found |= {
                    key: text for key, text in (self._overdue or {}).items() if key[1] == vhost
                }
            finally:
                self._client = None
        return found

    def _check_jobs(self, client: Client, vhost: str) -> None:
        started = time.monotonic()
        self._record_jobs(vhost, *find_failed_jobs(client, JOBS_BUDGET_S))
        pause_s = min(JOBS_PAUSE * (time.monotonic() - started), JOBS_PAUSE_MAX_S)
        self._jobs_due[vhost] = started + pause_s * self._check_s / CHECK_S

    def _record_jobs(self, vhost: str, warnings: list[ScheduleWarning], is_cut_short: bool) -> None:
        if is_cut_short:  # a job that was not reached must not be announced as resolved
            earlier = self._jobs.get(vhost, [])[:FAILED_MAX]
            warnings = list({subject_of(each): each for each in earlier + warnings}.values())
        self._jobs[vhost] = warnings


async def _repeat(step: Callable[[], Awaitable[None]], interval_s: float) -> NoReturn:
    while True:
        await asyncio.sleep(interval_s)
        with reporting_failure("raftmq-webhook"):  # a bug must not stop later notifications
            await step()
