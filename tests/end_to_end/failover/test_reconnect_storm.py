"""Tests the reconnect storm after a node with many real clients is killed."""

import pytest

from benchmarks.crowd import measure

pytestmark = pytest.mark.long


def test_thousand_tls_clients_fail_over_and_keep_their_messages() -> None:
    storm = measure(1000, tls=True)
    assert (storm.sessions_lost, storm.returned) == (0, 0), storm
    assert storm.connect_s < 60, storm
