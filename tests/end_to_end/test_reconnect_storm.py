"""Tests the reconnect storm after a node with many real clients is killed."""

from __future__ import annotations

import pytest

from tests.bench.crowd import measure

pytestmark = pytest.mark.long


def test_thousand_tls_clients_fail_over_and_keep_their_messages() -> None:
    crowd = measure(1000, tls=True)
    assert (crowd.sessions_lost, crowd.returned) == (0, 0), crowd
    assert crowd.connect_s < 60, crowd
