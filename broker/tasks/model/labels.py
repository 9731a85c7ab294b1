"""The one label of each state of a task, and the values that stand for it in JSON and filters.

The dashboard has the same table in `broker/dashboard/labels.js`, and the manual in
`docs/guides/http.md`. A test checks that the three agree.
"""

from typing import Final

LABELS: Final = {
    "scheduled": ("scheduled", "SCHEDULED"),
    "queued": ("queued", "waiting", "QUEUED"),
    "reserved": ("reserved", "held", "CHECKED_OUT"),
    "running": ("running", "STARTED"),
    "retrying": ("retrying",),
    "succeeded": ("succeeded", "success", "SUCCESS"),
    "failed": ("failed", "failure", "FAILURE"),
    "expected error": ("expected",),
    "retried": ("retry", "RETRY"),
    "crashed": ("crashed", "CRASHED"),
    "interrupted": ("interrupted", "INTERRUPTED"),
    "put on hold": ("hold", "HOLD"),
    "rejected": ("rejected", "REJECTED"),
    "lost": ("lost", "LOST"),
    "revoked": ("revoked", "REVOKED"),
    "ignored": ("ignored", "IGNORED"),
    "merged": ("merged", "MERGED"),
    "dead": ("dead", "DEAD"),
    "replaced": ("replaced",),
    "not sent": ("not_sent",),
    "did not run": ("not_run",),
    "called": ("triggered",),
    "unknown": ("unknown", "UNKNOWN"),
}
"""Maps each label to its values. The uppercase ones are those of `task_state`."""

_BY_VALUE: Final = {value: label for label, values in LABELS.items() for value in values}


def label_of(state: str) -> str:
    """Return the label of a state. Any other value, such as a custom state, is its own label."""
    return _BY_VALUE.get(state, state)
