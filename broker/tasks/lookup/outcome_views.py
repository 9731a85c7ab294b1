"""Failure causes with the outcomes of their retries, as the CLI and the HTTP API report them."""

import msgspec

from broker.wire.tasks import FailureCause, HistoryGap


class RetryCounts(msgspec.Struct, frozen=True, kw_only=True):
    """The failed runs or tasks of one cause, by the outcome of their retry."""

    succeeded: int = 0
    failed_again: int = 0  #: each such retry is also listed as a failed run of its own
    pending: int = 0  #: the retry is queued or running
    dropped: int = 0  #: the retry was revoked, expired or raised `Ignore`
    not_retried: int = 0
    unchecked: int = 0  #: beyond the limit of the check, or the retry is not in the history


class CauseOutcome(FailureCause, kw_only=True):
    """A failure cause, and the outcome of its retries."""

    retries: RetryCounts | None = None  #: null if the entry is folded or its runs are not failures
    resolved: bool = False  #: every run has since succeeded, possibly after several retries
    tasks: RetryCounts | None = None
    """Like `retries`, but a run and all of its retries count once, by their latest outcome."""
    chord_bodies: int = 0  #: runs in `not_retried` that need their chord's failed parts retried
    gap: HistoryGap | None = None  #: set if the history no longer covers the requested period
