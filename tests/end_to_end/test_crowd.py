"""Many real clients at one node, and that node dies."""

from __future__ import annotations

import pytest

from tests.bench.crowd import measure

pytestmark = pytest.mark.long


def test_a_thousand_clients_with_tls_come_over_and_keep_their_messages() -> None:
    crowd = measure(1000, tls=True)
    assert (crowd.sessions_lost, crowd.returned) == (0, 0), crowd
    assert crowd.connect_s < 60, crowd
