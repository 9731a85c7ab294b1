"""Tests for the `schedules` section of definitions files."""

import json
from datetime import UTC, datetime
from decimal import Decimal

import pytest
from celery import Celery
from click.testing import CliRunner

from broker.cli.commands.definitions import definitions
from broker.client import Client
from broker.definitions.file_format import InvalidDefinitions, read
from kombu_transport import schedules
from tests.support.cluster import Cluster

ENTRY = {"application": "shop", "name": "report", "task": "shop.report", "cron": "0 7 * * *"}


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"cron": "0 0 30 2 *"}, "0 0 30 2"),
        ({"cron": "0 0 L * *"}, "'L' is not supported"),
        ({"cron": None}, "exactly one of"),
        ({"every": 60}, "exactly one of"),
        ({"timezone": "Mars/Olympus"}, "is unknown"),
        ({"time_zone": "UTC"}, "unknown field"),
        ({"application": ""}, "application must be"),
        ({"options": {"eta": 1}}, "option 'eta'"),
    ],
)
def test_invalid_schedule_is_rejected_with_its_location(change, reason):
    with pytest.raises(InvalidDefinitions, match=rf"schedules, entry 2 \('report'\): .*{reason}"):
        read(json.dumps({"schedules": [ENTRY, ENTRY | change]}), "/")


@pytest.mark.parametrize(
    ("stored", "meaning"),
    [("0 9 * * MON#1", "0 9 * * 1"), ("*/90 */2 9 JAN/3 *", "0 */2 9 1 *")],
)
def test_export_with_misread_cron_expression_is_imported_with_its_times(stored, meaning):
    found, remarks, *_ = read(json.dumps({"schedules": [ENTRY | {"cron": stored}]}), "/")
    assert [each.cron for each in found.schedules] == [meaning]
    assert len(remarks) == 1 and stored in remarks[0] and meaning in remarks[0]


def test_explicit_defaults_are_not_a_change():
    explicit = ENTRY | {"timezone": "UTC", "overlap": "merge", "spread": 0.0}
    one, other = (
        read(json.dumps({"schedules": [each]}), "/")[0].schedules[0] for each in (ENTRY, explicit)
    )
    assert one.has_settings_of(other)


@pytest.mark.slow
def test_schedules_survive_export_and_import(tmp_path):
    def run(*words, text=None):
        done = CliRunner().invoke(
            definitions, [*words, "--url", cluster.url], input=text, env={"RAFTMQ_ENV_FILE": ""}
        )
        assert done.exit_code == 0, done.output
        return done.stdout

    def load(text, *words):
        answer = json.loads(run("import", "-", "--json", *words, text=text))
        return [(each["action"], each["application"], each["name"]) for each in answer["changes"]]

    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.wait_ready()
        url = f"{cluster.url.rstrip('/')}/other"
        with (
            Client(url) as client,
            Celery("shop", broker=url, set_as_current=False) as app,
            Celery("mail", broker=url, set_as_current=False) as mail,
        ):
            client.declare_queue("celery")
            app.conf.beat_schedule = {"coded": {"task": "shop.coded", "schedule": 60}}
            stored = schedules(app)
            task = app.signature("shop.report", [1.0, Decimal("2.5"), []], queue="reports")
            stored.set("report", "0 7 * * *", task, timezone="Europe/Berlin", spread=300)
            stored.set("once", datetime(2999, 1, 1, tzinfo=UTC), "shop.launch")
            schedules(mail).set("report", 90, "mail.poll", overlap="allow")
            stored.pause("once")
            stored.pause("coded")
            before, text = stored.list(), run("export")
            assert load(text) == []

            stored.delete("report")
            stored.delete("once")
            created = [("create", "shop", "once"), ("create", "shop", "report")]
            assert load(text, "--dry-run") == created and stored.list() == []
            assert load(text) == created
            assert repr(stored.list()) == repr(before)

            stored.resume("once")
            stored.pause("report")
            assert load(text) == [("change", "shop", "once")]
            assert [each.paused for each in stored.list()] == [True, True]
            assert load(text.replace("[1.0,", "[1,")) == [("change", "shop", "report")]
            assert repr(stored.get("report").args[0]) == "1"

            stored.delete("once")
            load(text.replace("2999-", "2020-").replace('"paused": true', '"paused": false'))
            assert (stored.get("once").paused, stored.get("once").next_run) == (False, None)

            stored.set("once", datetime(2999, 1, 1, tzinfo=UTC), "shop.launch")
            load(text.replace("2999-", "2020-").replace('"paused": true', '"paused": false'))
            assert (stored.get("once").paused, stored.get("once").next_run) == (False, None)


@pytest.mark.slow
def test_export_warns_about_paused_beat_schedule_entry(tmp_path):
    def warnings():
        words = ["export", "--url", cluster.url]
        return CliRunner().invoke(definitions, words, env={"RAFTMQ_ENV_FILE": ""}).stderr

    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.wait_ready()
        with Celery("shop", broker=cluster.url, set_as_current=False) as app:
            app.conf.beat_schedule = {"coded": {"task": "shop.coded", "schedule": 60}}
            schedules(app).pause("coded")
            assert "skipping the pause of beat_schedule entry 'coded'" in warnings()
            schedules(app).resume("coded")
            assert not warnings()
