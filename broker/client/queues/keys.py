"""`Client` methods for inspecting and purging fairness keys, and for setting their limits."""

from collections.abc import Iterator

import msgspec

from broker import protocol as p
from broker.client.session.checks import check_name
from broker.client.session.session import Session
from broker.errors import InvalidArgument
from broker.wire.keys import HOLD_MS_MAX, TOP_KEYS, KeysView, PurgeStep, key_error
from broker.wire.plain_values import plain


class KeyCalls(Session):
    """`Client` mixin for fairness keys, which are set by a message's `x-key` header.

    Messages without that header belong to the key "". Every method raises `NotFound` if the queue
    does not exist, and `InvalidArgument` if an argument is invalid.
    """

    def queue_keys(
        self,
        queue: str,
        limit: int = TOP_KEYS,
        *,
        key: str | int | None = None,
        timeout: float | None = None,
    ) -> KeysView:
        """Return a queue's busiest fairness keys, which are those with the most ready messages.

        Args:
            queue: The queue name.
            limit: Maximum number of keys, from 1 to 1,000.
            key: Return only this key.
        """
        name = None if key is None else _checked_key(key)
        asked = p.ListKeys(0, queue, limit, name)
        return msgspec.convert(self._send_key_request(asked, timeout), KeysView)

    def set_key(
        self,
        queue: str,
        key: str | int,
        *,
        weight: int = 1,
        running: int | None = None,
        rate: str | None = None,
        timeout: float | None = None,
    ) -> None:
        """Replace all settings of a fairness key, effective immediately for queued messages too.

        Args:
            queue: The queue name.
            key: The fairness key.
            weight: The key's share of the workers relative to other keys, from 1 to 1,000.
            running: Concurrency limit, or None for the queue's per-key default.
            rate: Rate limit on task starts, such as "60/m", or None for the queue's per-key
                default.
        """
        if running == 0:
            raise InvalidArgument(
                "running is 0; it must be at least 1. To pause a key, put it on hold"
            )
        given = p.SetKey(0, queue, _checked_key(key), weight, running or 0, rate or "")
        self._send_key_request(given, timeout)

    def hold_key(
        self, queue: str, key: str | int, seconds: float, *, timeout: float | None = None
    ) -> None:
        """Pause deliveries for a fairness key for `seconds`, replacing any current hold.

        Pass 0 to lift the hold.
        """
        self._send_key_request(
            p.HoldKey(0, queue, _checked_key(key), checked_hold_ms(seconds)), timeout
        )

    def purge_key(self, queue: str, key: str | int, *, timeout: float | None = None) -> int:
        """Remove a fairness key's ready, scheduled and set-aside messages, and return the count.

        The key must not be "". Messages that are published after the purge starts are kept. The
        purge takes many requests if the backlog is large, and `timeout` applies to each.
        """
        steps = self.purge_key_steps(queue, key, timeout=timeout)
        return sum(step.ready + step.scheduled + step.set_aside for step in steps)

    def purge_key_steps(
        self,
        queue: str,
        key: str | int,
        *,
        after: tuple[int, int] | None = None,
        dry_run: bool = False,
        timeout: float | None = None,
    ) -> Iterator[PurgeStep]:
        """Perform `purge_key` one request at a time, and yield the result of each.

        Args:
            after: The `next` of an earlier step, to continue an interrupted purge.
            dry_run: Only count the messages.
        """
        while True:
            asked = p.PurgeKey(0, queue, _checked_key(key), after, dry_run)
            step = msgspec.convert(self._send_key_request(asked, timeout), PurgeStep)
            yield step
            if (after := step.next) is None:
                return

    def _send_key_request(
        self, operation: p.ListKeys | p.SetKey | p.HoldKey | p.PurgeKey, timeout: float | None
    ) -> object:
        check_name("queue", operation.queue)
        return self.call(lambda seq: msgspec.structs.replace(operation, seq=seq), timeout)


def checked_hold_ms(seconds: object) -> int:
    """Convert a hold duration to milliseconds. Raise `InvalidArgument` if it is out of range."""
    if not isinstance(seconds, int | float) or not 0 <= seconds * 1000 <= HOLD_MS_MAX:
        raise InvalidArgument(f"a hold must last between 0 seconds and 31 days, not {seconds!r}")
    return round(seconds * 1000)


def _checked_key(key: str | int) -> str:
    key = plain(key)
    if fault := key_error(key):
        raise InvalidArgument(f"key {fault}")
    return str(key)
