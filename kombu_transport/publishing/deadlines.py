"""Derives the deadline for sending a task from the application's settings."""

from collections.abc import Mapping
from math import inf
from typing import Any, Final, NamedTuple

from kombu_transport.config.options import CONNECT_TIMEOUT_S, Options

DEFAULT_S: Final = Options().publish_timeout

CALL_OPTIONS: Final = frozenset({"retry", "retry_policy", "timeout", "confirm_timeout"})
"""The options of `apply_async` that `call_deadline` reads."""

_KOMBU_POLICY: Final = {"interval_start": 1, "interval_step": 1, "interval_max": 1}
_RETRIES_MAX: Final = 10_000
"""A retry policy with more retries than this counts as unlimited."""


class Deadline(NamedTuple):
    """How long a call waits for an unavailable broker."""

    seconds: float
    fails_fast: bool = False  #: it counts from the start of a known outage; see `outages`
    only_if_stopping: bool = False  #: it applies only while the worker is shutting down
    reconnects: bool = True  #: failed connection attempts are repeated, instead of left to Kombu


def may_retry(app: Any, options: Mapping[str, Any]) -> bool:
    retry = options.get("retry")
    return bool(app.conf.task_publish_retry if retry is None else retry)


def retry_policy(app: Any, options: Mapping[str, Any]) -> dict[str, Any]:
    return {**app.conf.task_publish_retry_policy, **(options.get("retry_policy") or {})}


def call_deadline(
    app: Any, options: Mapping[str, Any], transport: Options, *, is_background: bool
) -> Deadline:
    """Return the deadline of an `apply_async(**options)`.

    `is_background` means that a task or beat makes the call, so that no user waits for it.
    """
    policy = retry_policy(app, options) if may_retry(app, options) else {"max_retries": 0}
    retries = policy.get("max_retries")
    timeout = options.get("confirm_timeout") or options.get("timeout")
    is_own_choice = timeout or options.get("retry") is False or options.get("retry_policy")
    if is_background and (retries is None or not is_own_choice):
        return _until_stopping(transport)
    reconnects = retries != 0 and not policy.get("errback")
    is_explicit = transport.publish_timeout != DEFAULT_S
    attempt_s = timeout or transport.request_timeout
    seconds = transport.publish_timeout if is_explicit else max(DEFAULT_S, attempt_s)
    if _duration_s(policy, 1.0) > max(seconds, DEFAULT_S):  # even if every attempt fails quickly
        return Deadline(_duration_s(policy, CONNECT_TIMEOUT_S), reconnects=reconnects)
    if timeout or not is_explicit:
        seconds = min(seconds, _duration_s(policy, attempt_s))
    return Deadline(seconds, fails_fast=not is_background, reconnects=reconnects)


def follow_up_deadline(app: Any, transport: Options) -> Deadline:
    """Return the deadline of a follow-up message, which waits as long as a result would."""
    if getattr(app.backend, "has_own_limit", False):
        return Deadline(_duration_s(app.backend.retry_policy, transport.request_timeout))
    return _until_stopping(transport)


def _until_stopping(transport: Options) -> Deadline:
    """A warm shutdown must outlast an interruption too, because it can take hours."""
    return Deadline(max(DEFAULT_S, transport.silence_grace), only_if_stopping=True)


def _duration_s(policy: Mapping[str, Any], attempt_s: float) -> float:
    """Return the total time of a retry policy's attempts and pauses."""
    retries = policy.get("max_retries")
    if retries is None or retries > _RETRIES_MAX:
        return inf
    start, step, most = (policy.get(name, each) or 0 for name, each in _KOMBU_POLICY.items())
    pauses = sum(min(start + step * number, start + most) for number in range(int(retries)))
    return float(pauses + attempt_s * (max(retries, 0) + 1))
