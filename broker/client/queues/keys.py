"""Shows the keys of a queue, and gives single keys a weight, limits or a hold."""

from __future__ import annotations

import msgspec

from broker import protocol as p
from broker.client.session.checks import check_name, check_sendable
from broker.client.session.session import Session
from broker.errors import InvalidArgument, PreconditionFailed
from broker.wire.features import Feature
from broker.wire.keys import HOLD_MS_MAX, LARGEST, KeysView, key_fault
from broker.wire.plain_values import plain


class KeyCalls(Session):
    """The part of a `Client` for the keys of messages: see their header `x-key`.

    The key "" is that of the messages without one. Each call raises `NotFound` if there is no such
    queue, and `InvalidArgument` names a wrong argument.
    """

    def queue_keys(
        self,
        queue: str,
        limit: int = LARGEST,
        *,
        key: str | int | None = None,
        timeout: float | None = None,
    ) -> KeysView:
        """The keys with the most ready messages, 1 to 1,000 of them. key: only this one."""
        name = None if key is None else _checked(key)
        asked = p.ListKeys(0, queue, limit, name)
        return msgspec.convert(self._about_keys(asked, timeout), KeysView)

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
        """Replace all settings of a key. They apply at once, also to messages that wait.

        weight: 1 to 1,000; the key gets so many times the workers of others. running: most tasks at
        a time. rate: most starts, as in "60/m". None: the queue's limit for each key applies.
        """
        if running == 0:
            raise InvalidArgument("running is 0; it must be 1 or more. To stop a key, hold it")
        given = p.SetKey(0, queue, _checked(key), weight, running or 0, rate or "")
        self._about_keys(given, timeout)

    def hold_key(
        self, queue: str, key: str | int, seconds: float, *, timeout: float | None = None
    ) -> None:
        """Deliver nothing of a key for so long from now. This replaces a hold; 0 ends it."""
        self._about_keys(p.HoldKey(0, queue, _checked(key), hold_ms_of(seconds)), timeout)

    def _about_keys(
        self, operation: p.ListKeys | p.SetKey | p.HoldKey, timeout: float | None
    ) -> object:
        check_name("queue", operation.queue)
        check_sendable(operation)
        core = self.io_thread(timeout).core
        if core.feature is not None and core.feature < Feature.KEYS:  # it would end the session
            why = f"node {core.node} runs an earlier version of RaftMQ: upgrade it first"
            raise PreconditionFailed(f"the cluster knows no keys yet: {why}")
        return self.call(lambda seq: msgspec.structs.replace(operation, seq=seq), timeout)


def hold_ms_of(seconds: object) -> int:
    """Return the length of a hold in ms. Raise `InvalidArgument` if no hold can be so long."""
    if not isinstance(seconds, int | float) or not 0 <= seconds * 1000 <= HOLD_MS_MAX:
        raise InvalidArgument(f"a hold lasts from 0 seconds to 31 days, not {seconds!r}")
    return round(seconds * 1000)


def _checked(key: str | int) -> str:
    key = plain(key)
    if fault := key_fault(key):
        raise InvalidArgument(f"key {fault}")
    return str(key)
