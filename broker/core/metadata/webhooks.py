"""The webhook and heartbeat URLs, and the warnings that have been announced.

A message is stored before it is sent, and removed once the receiver has accepted it. A new leader
therefore announces nothing twice, and resends an undelivered message with the same ID.
"""

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from broker.core.shard.contract import Apply, Context, Refusal
from broker.errors import Code
from broker.wire import webhooks as wire
from broker.wire.base import Command


class WebhookRecord(msgspec.Struct, frozen=True, array_like=True):
    """One URL and the state of its deliveries."""

    heartbeat: bool
    url: str
    id: int  #: ID of the command that set the URL
    since_ms: int
    failure: str = ""
    announced: list[wire.WarningEvent] = []  #: the last event of each open warning
    messages: int = 0  #: number of the last message
    message_ms: int = 0  #: Unix time at which that message was stored
    undelivered: list[wire.WarningEvent] = []  #: its events, until the receiver accepts them
    tests_requested: int = 0
    tests_done: int = 0
    test_passed: bool = False
    test_response: str = ""


class Webhooks:
    """The cluster's webhook and heartbeat URL."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._records: dict[bool, WebhookRecord] = {}

    def __iter__(self) -> Iterator[WebhookRecord]:
        return (self._records[heartbeat] for heartbeat in sorted(self._records))

    def get(self, *, heartbeat: bool) -> WebhookRecord | None:
        return self._records.get(heartbeat)

    def views(self) -> list[wire.WebhookView]:
        """Return the records with their URLs masked."""
        return [
            wire.WebhookView(
                heartbeat=each.heartbeat,
                url=wire.masked_url(each.url),
                since_ms=each.since_ms,
                failure=each.failure,
                open_warnings=len(each.announced),
                tests_requested=each.tests_requested,
                tests_done=each.tests_done,
                test_passed=each.test_passed,
                test_response=each.test_response,
            )
            for each in self
        ]

    def failures(self) -> dict[str, str]:
        """Return why requests keep failing, by `webhook_name`."""
        return {wire.webhook_name(each.heartbeat): each.failure for each in self if each.failure}

    def commands(self) -> dict[type[Command], Apply]:
        return {
            wire.WebhookSet: self._set,
            wire.WebhookRemove: self._remove,
            wire.WebhookProbe: self._request_test,
            wire.WebhookAnnounce: self._announce,
            wire.WebhookOutcome: self._record_outcome,
        }

    def load(self, records: list[WebhookRecord]) -> None:
        self._records = {each.heartbeat: each for each in records}

    def _set(self, command: wire.WebhookSet) -> None:
        """Set a URL. A new receiver starts without history, so it is sent the open warnings."""
        before, context = self._records.get(command.heartbeat), self._context
        if before is None or before.url != command.url:
            self._store(WebhookRecord(command.heartbeat, command.url, context.id, context.now_ms))

    def _remove(self, command: wire.WebhookRemove) -> Refusal | None:
        return None if self._records.pop(command.heartbeat, None) else _not_set(command.heartbeat)

    def _request_test(self, command: wire.WebhookProbe) -> Refusal | None:
        record = self._records.get(command.heartbeat)
        if record is None:
            return _not_set(command.heartbeat)
        self._store(replace(record, tests_requested=record.tests_requested + 1))
        return None

    def _announce(self, command: wire.WebhookAnnounce) -> None:
        record = self._find(command.webhook)
        if record is None or record.undelivered or command.number != record.messages + 1:
            return  # the command was based on an outdated state
        latest = {each.key: each for each in (*record.announced, *command.events)}
        self._store(
            replace(
                record,
                announced=[each for each in latest.values() if not each.is_resolved],
                messages=command.number,
                message_ms=self._context.now_ms,
                undelivered=command.events,
            )
        )

    def _record_outcome(self, command: wire.WebhookOutcome) -> None:
        record = self._find(command.webhook)
        if record is None:
            return
        if command.delivered == record.messages:
            record = replace(record, undelivered=[])
        if command.test > record.tests_done:
            record = replace(
                record,
                tests_done=command.test,
                test_passed=not command.failure,
                test_response=command.response,
            )
        self._store(replace(record, failure=command.failure))

    def _find(self, id: int) -> WebhookRecord | None:
        return next((each for each in self if each.id == id), None)

    def _store(self, record: WebhookRecord) -> None:
        self._records[record.heartbeat] = record


def _not_set(heartbeat: bool) -> Refusal:
    return Refusal(Code.NOT_FOUND, f"no {wire.webhook_name(heartbeat)} is set")
