"""Tests that the schedule entries that version 0.2.0 has stored keep their times."""

from datetime import UTC, datetime, timedelta

import pytest

from broker.client import Client
from kombu_transport import schedules
from tests.kombu_transport.beat.simulated_beat import SimulatedBeat

pytestmark = pytest.mark.slow

MONDAY = datetime(2029, 1, 8, tzinfo=UTC)
# Each expression has the hours after `MONDAY` at which it is due during that week.
MISREAD = {
    "0 9 * * MON#1": [9],
    "0 9 * * FRIL": [105],
    "0 9 * * Mon..Fri": [9],
    "0 9 9 JAN/3 *": [33],
    "*/90 9 * * tue": [33],
}
OLD = {**MISREAD, "0 9 * * SAT-SUN": [129, 153]}
NEW = {
    "0 9 * * 6-7": [129, 153],
    "15/30 9 * * 7": [153.25, 153.75],
    "@midnight": [24, 48, 72, 96, 120, 144, 168],
}

BUCKETS = dict(zip(OLD, (706, 611, 650, 524, 202, 442), strict=True))
STORED = '{"%s":{"cron":"%s","since_us":1862524800000000,"start_us":1862524800000000,"task":"%s"}}'
"""A bucket as 0.2.0 wrote it, in which the expression also names the entry and its task."""


def test_stored_entries_keep_their_times(single, caplog):
    with (
        SimulatedBeat(single.url, MONDAY, {}, beat_max_loop_interval=86_400) as beat,
        Client(beat.url) as client,
    ):
        cache = client.cache("raftmq.schedules", serializer="bytes")
        cache.put("applications", b'["simulated"]')
        for each, bucket in BUCKETS.items():
            cache.put(f"simulated/{bucket}", STORED.replace("%s", each).encode())
        stored = schedules(beat.app)
        for each in NEW:
            stored.set(each, each, each, timezone="etc/utc")
        assert not stored.set(*["0 9 * * SAT-SUN"] * 3)
        assert stored.pause("0 9 * * FRIL") and stored.resume("0 9 * * FRIL")
        beat.start()
        beat.run_until(MONDAY + timedelta(days=7))
    assert beat.sent == {
        name: [MONDAY + timedelta(hours=each) for each in hours]
        for name, hours in (OLD | NEW).items()
    }
    warned = [each.args[0] for each in caplog.records if "may be unintended" in each.message]
    assert sorted(warned) == sorted(MISREAD)
