"""Variant of `probed_node` whose buffers fill within minutes instead of days.

This module lowers the limits that have no setting.
"""

from typing import Any
from unittest.mock import patch

from benchmarks import probed_node
from broker.wire.queue_history import KEPT_MS
from broker.wire.tasks import SPANS_MS
from raftlog.log import Log

RETENTION_MS = 60_000
LOG_TAIL_BYTES = 32 << 10
LIMITS = {
    "broker.wire.access.AUDIT_ACTIONS_KEPT": 20,
    "broker.wire.access.AUDIT_REVOCATIONS_KEPT": 20,
    "broker.core.structures.entry_times.SAMPLES_MAX": 128,
    "broker.core.structures.entry_times._THINNED_MAX": 96,
    "broker.services.history.recent_failures.FAILED_IDS_MAX": 20,
}


def _lower_limits() -> None:
    for name, limit in LIMITS.items():
        patch(name, limit).start()  # fails if the name no longer exists
    for retentions in (KEPT_MS, SPANS_MS):
        retentions.update(dict.fromkeys(retentions, RETENTION_MS))
    open_log = Log.open

    def open_with_short_tail(*args: Any, **options: Any) -> Log:
        options["cached_bytes_max"] = LOG_TAIL_BYTES
        return open_log(*args, **options)

    patch.object(Log, "open", open_with_short_tail).start()


if __name__ == "__main__":
    _lower_limits()
    probed_node.run_probed()
