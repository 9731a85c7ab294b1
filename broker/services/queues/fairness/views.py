"""Builds the operator-facing views of a queue's fairness keys."""

from collections.abc import Callable

from broker.services.queues.fairness.scheduler import FairnessKey, FairScheduler
from broker.wire.key_limits import limits_as_settings
from broker.wire.keys import (
    DEFAULT_KEY_SETTINGS,
    TOP_KEYS,
    KeyCount,
    KeysQuestion,
    KeysView,
    KeyView,
)


def largest_keys(scheduler: FairScheduler, rate_ms: int) -> list[KeyCount]:
    """Return the keys with the most ready messages, omitting idle keys."""
    keys = scheduler.largest(TOP_KEYS)
    return [
        KeyCount(key.name, key.ready, key.running, key.held_ms > rate_ms)
        for key in keys
        if key.ready or key.running
    ]


def keys_view(
    scheduler: FairScheduler,
    question: KeysQuestion,
    now_ms: int,
    rate_ms: int,
    time_of: Callable[[int], int],
) -> KeysView:
    """Answer a `KeysQuestion`. `time_of` maps a message id to its publish time in Unix ms."""
    if question.key is None:
        keys = list(scheduler.largest(question.limit))
        keys.sort(key=lambda key: (-key.ready, -key.running, key.name))
    else:
        keys = [scheduler.by_name[question.key]] if question.key in scheduler.by_name else []
    return KeysView(
        keys=[_view(scheduler, key, now_ms, rate_ms, time_of) for key in keys],
        total=len(scheduler.by_name),
        limits=limits_as_settings(scheduler.limits),
    )


def _view(
    scheduler: FairScheduler,
    key: FairnessKey,
    now_ms: int,
    rate_ms: int,
    time_of: Callable[[int], int],
) -> KeyView:
    priorities = [p for p in range(key.filled.bit_length()) if key.filled >> p & 1]
    oldest = min((scheduler.oldest(key, priority) for priority in priorities), default=None)
    return KeyView(
        key=key.name,
        ready=key.ready,
        running=key.running,
        oldest_age_s=None if oldest is None else max(0, now_ms - time_of(oldest)) / 1000,
        waits_for=scheduler.blocking_limit(key, rate_ms) if key.ready else "",
        held_until_ms=now_ms + key.held_ms - rate_ms if key.held_ms > rate_ms else None,
        weight=key.settings.weight,
        running_max=scheduler.running_max(key),
        rate=str(scheduler.rate(key) or ""),
        has_settings=key.settings is not DEFAULT_KEY_SETTINGS,
    )
