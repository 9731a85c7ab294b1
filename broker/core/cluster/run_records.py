"""Prepares the run records that clients send for the log."""

from __future__ import annotations

from broker.core.cluster.cluster import Cluster
from broker.wire.expected_errors import reports_expected
from broker.wire.features import Release
from broker.wire.task_ends import EndState, decode_end, encode_end


def logged_run_record(cluster: Cluster, data: bytes) -> bytes:
    """Return a run record in a form that every replica can apply, or b"" if it is invalid."""
    if (end := decode_end(data)) is None:
        return b""
    if not reports_expected(data, end):
        return data
    end.state = EndState.FAILURE if cluster.lacks(Release.V0_3) else EndState.EXPECTED
    return encode_end(end)
