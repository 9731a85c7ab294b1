"""Lets a worker with Celery's default prefetch reserve tasks only while they start soon.

The broker cannot reorder, pause or reassign a reserved task, and counts it against limits. So once
one has waited too long, the worker returns its reserve, and takes a task only for a free slot, as
with `worker_disable_prefetch`. That costs round trips, so it reserves again when runs are short.
"""

from contextlib import suppress
from typing import Any, Final

from celery import Task
from celery.app.defaults import DEFAULTS

from broker.client.session.lease_clock import lease_clock
from broker.errors import RaftMQError
from broker.wire.keys import KEY
from kombu_transport.message import Message
from kombu_transport.runtime.safe_settings import own_settings

WAIT_MS_MAX: Final = 10_000
ORDERED_WAIT_MS_MAX: Final = 500
"""The limit once the worker has received a task that the broker schedules other than by age."""
SHORT_RUNS: Final = 15
"""Number of consecutive short runs after which the worker reserves tasks again."""
_SETTING: Final = "worker_prefetch_multiplier"
_MULTIPLIER: Final[int] = DEFAULTS[_SETTING]


class Reserve:
    """The start gate calls it under its lock, except to record a start or an end."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self.is_adaptive = False
        self._wait_ms_max = WAIT_MS_MAX
        self._started_ms: dict[Message, int] = {}
        self._short_runs = 0
        self._dropped_ms: int | None = None  #: since when the worker has kept no reserve
        self._held_until_ms: dict[tuple[str, str], int] = {}

    @property
    def is_dropped(self) -> bool:
        return self._dropped_ms is not None

    def configure(self) -> None:
        """Adapt the reserve from now on, unless the application has chosen its prefetch."""
        consumer = self._consumer
        self.is_adaptive |= (
            consumer.prefetch_multiplier == _MULTIPLIER
            and own_settings(consumer.app.conf).get(_SETTING) is None
            and not any(map(_has_own_strategy, consumer.app.tasks.values()))
        )

    def admit(self, message: Message) -> bool:
        """Note a received task, and return whether it must stay returnable until a slot is free."""
        if not self.is_adaptive:
            return False
        if _is_ordered(message):
            self._wait_ms_max = ORDERED_WAIT_MS_MAX
        are_runs_short = self._short_runs >= SHORT_RUNS
        if are_runs_short and self.is_dropped:
            self._dropped_ms = None
            self._set_multiplier(_MULTIPLIER)
        return not are_runs_short or self._wait_ms_max == ORDERED_WAIT_MS_MAX

    def is_overdue(self, request: Any) -> bool:
        """Return whether an unstarted task must go back. The first one drops the reserve."""
        if not self.is_adaptive or request.eta is not None or request.task.rate_limit:
            return False  # Celery has delayed it on purpose
        received_ms: int = request.message.delivery._since_ms
        if self._dropped_ms is None and lease_clock() - received_ms > self._wait_ms_max:
            self._dropped_ms, self._short_runs = lease_clock(), 0
            self._set_multiplier(1)
        return self._dropped_ms is not None and received_ms <= self._dropped_ms

    def record_hold(self, message: Message, seconds: float) -> None:
        """Note a key hold for as long as deliveries that preceded it may arrive."""
        now_ms, self._wait_ms_max = lease_clock(), ORDERED_WAIT_MS_MAX
        self._held_until_ms = {key: at for key, at in self._held_until_ms.items() if at > now_ms}
        hold_ms = int(min(seconds * 1000, ORDERED_WAIT_MS_MAX))
        self._held_until_ms[_key_of(message)] = now_ms + hold_ms

    def is_held(self, message: Message) -> bool:
        held = self._held_until_ms
        return bool(held) and lease_clock() < held.get(_key_of(message), 0)

    def record_start(self, message: Message) -> None:
        if self.is_adaptive:
            self._started_ms[message] = lease_clock()

    def record_end(self, message: Message) -> None:
        if (started_ms := self._started_ms.pop(message, None)) is not None:
            is_short = (lease_clock() - started_ms) * (_MULTIPLIER + 1) < self._wait_ms_max
            self._short_runs = self._short_runs + 1 if is_short else 0

    def _set_multiplier(self, multiplier: int) -> None:
        """Change what Celery derives the limit from, so that it survives resizes and reconnects."""
        consumer, before = self._consumer, self._consumer.initial_prefetch_count
        count = max(1, before * multiplier // consumer.prefetch_multiplier)
        consumer.prefetch_multiplier, consumer.initial_prefetch_count = multiplier, count
        if count > before:
            consumer.qos.increment_eventually(count - before)
        else:
            consumer.qos.decrement_eventually(before - count)
        with suppress(RaftMQError, *consumer.connection_errors):  # the worker reconnects
            consumer.task_consumer.channel._channel._count_begun(multiplier == 1)
            consumer.qos.update()  # before any release, which the broker would send straight back


def _has_own_strategy(task: Any) -> bool:
    """Return whether a task may need the reserve, as celery-batches does to fill its batches."""
    return bool(task.Strategy != Task.Strategy)


def _key_of(message: Message) -> tuple[str, str]:
    return message.delivery.queue, str(message.headers.get(KEY))


def _is_ordered(message: Message) -> bool:
    envelope = message.delivery.message
    is_limited = envelope.may_begin and not getattr(envelope, "may_buffer", True)
    return bool(
        is_limited
        or envelope.priority
        or envelope.is_unique
        or message.headers.get(KEY) is not None
        or message.delivery.consumer.window.is_ordered
    )
