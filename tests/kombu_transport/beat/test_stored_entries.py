"""Tests of schedule entries that are set at run time, with a real scheduler and node."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone

from celery.schedules import crontab

from kombu_transport import schedules
from tests.kombu_transport.beat.simulated_beat import SimulatedBeat

START = datetime(2027, 3, 1, 5, 0, tzinfo=timezone.utc)


def test_entry_is_sent_in_its_time_zone_until_it_is_paused(single):
    with SimulatedBeat(single.url, START, {}) as beat:
        beat.sent["report"] = []
        stored = schedules(beat.app)
        task = beat.app.signature("report", [17])
        assert stored.set("report-17", crontab(hour=7, minute=0), task, timezone="Europe/Berlin")
        beat.start()
        beat.run_until(START + timedelta(days=2))
        assert beat.sent["report"] == [START + timedelta(hours=hours) for hours in (1, 25)]
        assert stored.pause("report-17")
        requested = stored.run("report-17")
        beat.run_until(START + timedelta(days=4))
        assert len(beat.sent["report"]) == 3
        entry = stored.get("report-17")
        assert (entry.args, entry.run_count, entry.next_run) == ([17], 2, None)
        assert (
            [headers["id"] for headers in beat.queued()] == [requested.id] == [entry.last_task_id]
        )
