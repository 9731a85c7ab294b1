"""Tests of `celery raftmq import-schedules`, with django-celery-beat on SQLite."""

import json
import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

from broker.actions.tasks.list_schedules import ListSchedule
from kombu_transport import schedules
from tests.kombu_transport.beat.simulated_beat import SimulatedBeat
from tests.support.cluster import python_environment

pytestmark = [
    pytest.mark.slow,
]

PROJECT = "tests.kombu_transport.django_support.django_beat_project"
START = datetime(2100, 1, 4, 5, 0, tzinfo=UTC)


def at(minutes):
    return START + timedelta(minutes=minutes)


HOURLY = {"interval": {"every": 1, "period": "hours"}}
CALL = {"args": "[17]", "kwargs": '{"full": true}', "headers": '{"team": "sales"}'}
ROUTE = {"queue": "reports", "exchange": "shop", "routing_key": "report", "priority": 3}
IMPORTED = {
    "berlin": {
        "crontab": {"minute": "0, 30", "hour": "7", "timezone": "Europe/Berlin"},
        "last_run_at": at(-600),
    },
    "missed": {"crontab": {"minute": "50", "hour": "4"}, "last_run_at": at(-1450)},
    "phase": HOURLY | {"last_run_at": at(-20)},
    "raced": HOURLY | {"last_run_at": at(-70)},
    "later": HOURLY | {"start_time": at(100)},
    "once": {"clocked": {"clocked_time": at(15)}, "one_off": True},
    "raced once": {"clocked": {"clocked_time": at(-5)}, "one_off": True},
    "off": HOURLY | CALL | ROUTE | {"enabled": False, "expire_seconds": 30},
}
IN_CODE = {
    "coded off": HOURLY | {"enabled": False},
    "coded phase": HOURLY | {"last_run_at": at(-25)},
}
SKIPPED = {
    "coded": HOURLY,
    "celery.backend_cleanup": HOURLY,
    "done": {"clocked": {"clocked_time": "2020-01-01 00:00Z"}, "one_off": True, "enabled": False},
}
REJECTED = {
    "solar": {"solar": {"event": "sunrise", "latitude": 0, "longitude": 0}},
    "one-off": {"crontab": {}, "one_off": True},
    "expiry": HOURLY | {"expires": at(500)},
    "JSON": HOURLY | {"args": "[1,"},
    "headers": HOURLY | {"headers": "[1]"},
    "mon#1": {"crontab": {"day_of_week": "mon#1"}},
    "1 2": {"crontab": {"hour": "1 2"}},
    "Mars": {"crontab": {"timezone": "Asia/Tokyo"}},
}


def test_import_continues_each_schedule_and_lists_rejected_rows(single, tmp_path):
    def python(*words):
        return subprocess.run(
            [sys.executable, "-m", *words],
            cwd=tmp_path,
            env=python_environment() | {"BROKER": beat.url},
            capture_output=True,
            text=True,
            timeout=120,
        )

    def run_import(*words):
        done = python("celery", "-A", PROJECT, "raftmq", "import-schedules", *words)
        assert not done.stderr
        return done.returncode, done.stdout.splitlines()

    def execute(statement, *values):
        with closing(sqlite3.connect(tmp_path / "beat.sqlite3")) as database, database:
            database.execute(statement.replace("@", "django_celery_beat_"), values)

    with SimulatedBeat(single.url, START, dict.fromkeys(IN_CODE, 3600)) as beat:
        stored = schedules(beat.app)
        saved = python(PROJECT, json.dumps(IMPORTED | IN_CODE | SKIPPED | REJECTED, default=str))
        assert saved.returncode == 0, saved.stderr
        execute("UPDATE @crontabschedule SET timezone = 'Mars' WHERE timezone = 'Asia/Tokyo'")
        execute(
            "UPDATE @periodictask SET last_run_at = ? WHERE name = 'coded off'", f"{at(-9):%F %T}"
        )

        status, lines = run_import("--dry-run")
        assert (status, stored.list()) == (1, []) and "created 'phase'" in lines
        status, lines = run_import()
        assert (status, lines[-1]) == (1, "8 created, 2 updated, 3 skipped, 8 rejected")
        reasons = dict(line.split(": ", 1) for line in lines[:-1])
        assert all(name in reasons[f"rejected '{name}'"] for name in REJECTED)
        off = stored.get("off")
        assert (off.args, off.kwargs, off.overlap) == ([17], {"full": True}, "allow")
        headers = {"team": "sales", "periodic_task_name": "off"}
        assert off.options == ROUTE | {"expires": 30, "headers": headers}

        # The old scheduler was still running, and sent two tasks after the first import.
        sent = "UPDATE @periodictask SET last_run_at = ?, total_run_count = 1 WHERE name LIKE ?"
        execute(sent, f"{at(-5):%F %T}", "raced%")
        execute(f"DELETE FROM @periodictask WHERE id > {len(IMPORTED | IN_CODE | SKIPPED)}")
        status, lines = run_import()
        assert (status, lines[-1]) == (0, "1 updated, 6 unchanged, 6 skipped")

        beat.sent.update({name: [] for name in IMPORTED})
        beat.start()
        beat.run_until(at(120))
        assert beat.sent == {
            "berlin": [at(60), at(90)],
            "missed": [at(0)],
            "phase": [at(40), at(100)],
            "raced": [at(55), at(115)],
            "later": [at(100)],
            "once": [at(15)],
            "raced once": [],
            "off": [],
            "coded off": [],
            "coded phase": [at(35), at(95)],
        }
        with beat.client() as client:
            (shown,) = ListSchedule(prefix="coded off").act(client).entries
        assert (shown.paused, shown.last_ms) == (True, at(-9).timestamp() * 1000)
