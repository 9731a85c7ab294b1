"""Tests that version 0.2.0 and the current code agree on each other's stored schedule entries."""

import json
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest

from kombu_transport import schedules
from tests.kombu_transport.beat.simulated_beat import SimulatedBeat
from tests.support.cluster import python_environment
from tests.upgrade.earlier import NoHistory, check_out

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

RELEASED_PROGRAM = """
import json, sys
from datetime import datetime
from celery import Celery
from kombu_transport import schedules

url, now, *expressions = sys.argv[1:]
app = Celery("simulated", broker=url)
app.now = lambda: datetime.fromisoformat(now)
for each in expressions:
    schedules(app).set(each, each, each)
print(json.dumps([[each.description, str(each.next_run)] for each in schedules(app).list()]))
"""


def test_entries_of_either_version_keep_their_times(single, tmp_path, caplog):
    try:
        code = check_out(tmp_path / "earlier", "04f39e71")
    except NoHistory as why:
        pytest.skip(str(why))
    with SimulatedBeat(single.url, MONDAY, {}, beat_max_loop_interval=86_400) as beat:
        stored = schedules(beat.app)
        for each in NEW:
            stored.set(each, each, each, timezone="etc/utc")
        output = subprocess.check_output(
            [sys.executable, "-c", RELEASED_PROGRAM, beat.url, MONDAY.isoformat(), *OLD],
            cwd=code,
            env=python_environment(PYTHONPATH=str(code)),
            timeout=120,
        )
        assert json.loads(output) == [[e.description, str(e.next_run)] for e in stored.list()]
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
