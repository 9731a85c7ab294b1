"""Tests of the commands, routes and health check for stored schedule entries."""

import json
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from msgspec import msgpack
from msgspec.structs import replace

from broker.actions.tasks.list_schedules import ListOverdue, ListSchedule
from broker.cli import cli
from broker.client import Client
from broker.client.schedule_store import ScheduleStore, bucket_of
from broker.client.schedules import Entry, EntryRecord, Summary
from broker.errors import AccessRefused
from broker.protocol import Content
from broker.wire.cache import ENTRIES_CACHE, RUNS_CACHE, OnKey, PutCached, ScheduleEdit
from broker.wire.unique import UNIQUE
from tests.end_to_end.http_calls import ask, basic, client_of
from tests.end_to_end.operations import publish
from tests.kombu_transport.beat.support import HOURLY, scheduler_of, store_in_the_past
from tests.support.certificates import Authority, secured_by
from tests.support.cluster import Cluster, eventually

CHANGE_KEYS = {"app", "name", "done", "task_id", "warnings"}


@pytest.fixture
def url(single: Cluster, tmp_path: Path) -> str:
    return f"{single.url.rstrip('/')}/{tmp_path.name}"


@pytest.fixture
def client(url: str) -> Iterator[Client]:
    with Client(url) as client:
        yield client


def run(url: str, *words: str, fails: bool = False) -> str:
    done = CliRunner().invoke(cli, ["schedule", *words, "--url", url])
    assert bool(done.exit_code) == fails, (done.output, done.exception)
    return " ".join(f"{done.output} {done.exception or ''}".split())


def run_json(url: str, *words: str) -> Any:
    return json.loads(run(url, *words, "--json"))


@pytest.mark.slow
def test_entry_is_set_shown_paused_run_and_deleted(url: str, client: Client) -> None:
    words = ("set", "a/b", "shop.total", "--cron", "30 7 * * *", "--args", "[17]")
    words += ("--queue", "slow", "--priority", "0", "--timezone", "Europe/Berlin", "--spread", "5m")
    assert "no application is known yet; pass --app" in run(url, *words, fails=True)
    assert "No RaftMQ scheduler is active for shop" in run(url, *words, "--app", "shop")
    assert "is unchanged" in run(url, *words)
    entry = ScheduleStore(client, "shop").get("a/b")
    assert (entry.args, entry.options, entry.spread) == (
        [17],
        {"queue": "slow", "priority": 0},
        300,
    )
    assert "at 07:30 every day (Europe/Berlin)" in run(url, "show", "a/b")
    assert set(run_json(url, "show", "a/b")) == {"entry", "definition", "warnings"}
    for verb, paused in (("pause", True), ("resume", False)):
        assert set(run_json(url, verb, "a/b")) == CHANGE_KEYS
        assert run_json(url, "list")["entries"][0]["paused"] is paused
    task_id = run_json(url, "run", "a/b")["task_id"]
    scheduler = scheduler_of(url, "shop")
    try:
        eventually(lambda: (scheduler.tick(), task_id in run(url, "show", "a/b"))[1], 20, "the run")
        assert run_json(url, "pause", "a/b")["warnings"] == []
    finally:
        scheduler.close()
    assert "sent immediately" in run(
        url, "set", "x", "t", "--at", "2001-01-01T08:00Z", "--app", "other"
    )
    assert "'other', 'shop'" in run(url, "show", "a/b", fails=True)
    assert set(run_json(url, "delete", "a/b", "--app", "shop", "--yes")) == {
        *CHANGE_KEYS,
        "dry_run",
    }
    for verb in (("show",), ("pause",), ("run",), ("delete", "--yes")):
        assert "no schedule entry 'a/b'" in run(url, *verb, "a/b", "--app", "shop", fails=True)


def test_set_uses_the_time_zone_of_the_application(url: str, client: Client) -> None:
    def set_entry(*words: str, fails: bool = False) -> str:
        return run(url, "set", "a", "t", "--app", "shop", *words, fails=fails)

    for words in (("--cron", "0 7 * * *"), ("--at", "2130-01-31T08:00")):
        assert "pass --timezone" in set_entry(*words, fails=True)
    store = ScheduleStore(client, "shop")
    assert store.get("a") is None
    set_entry("--every", "1h")
    scheduler_of(url, "shop").close()
    assert "at 07:00 every day (Europe/Berlin)" in set_entry("--cron", "0 7 * * *")
    set_entry("--at", "2130-01-31T08:00")
    assert store.get("a").at_us == datetime(2130, 1, 31, 7, tzinfo=UTC).timestamp() * 1e6
    assert "(UTC)" in set_entry("--cron", "0 7 * * *", "--timezone", "UTC")


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("", "exactly one of"),
        ("--every 5 --cron @daily", "exactly one of"),
        ("--every soon", "every: not a duration"),
        ("--every 0", "must be from 1 seconds"),
        ("--at 2030-01-31T08.30", "is not a time"),
        ("--every 1y6m", "m means minutes"),
        ("--every 1m15d", "m means minutes"),
        ("--at noon", "is not a time"),
        ("--every 5 --args {}", "args must be a JSON array"),
        ("--every 5 --kwargs {", "kwargs: "),
        ('--every 5 --queue a --options {"queue":"b"}', "queue is also set"),
    ],
)
def test_set_rejects_invalid_input(url: str, words: str, error: str) -> None:
    assert error in run(url, "set", "a", "t", "--app", "shop", *words.split(), fails=True)


def test_set_prints_its_interpretation_and_the_next_runs(url: str) -> None:
    words = ("set", "a", "t", "--app", "shop")
    assert (
        "schedule: once at 2130-01-31 08:00:00 (Asia/Tokyo) "
        "next runs: Tue 2130-01-31 08:00:00+09:00 No RaftMQ scheduler"
    ) in run(url, *words, "--at", "2130-01-31 08:00", "--timezone", "asia/tokyo")
    assert run_json(url, *words, "--every", "1d30m")["schedule"] == "every 1470 minutes"
    words += ("--cron", "0 9 * * 7", "--timezone", "utc")
    before, answer, week = time.time(), run_json(url, *words), 7 * 86_400
    assert answer["schedule"] == "at 09:00 on Sunday (UTC)"
    first, *later = (each / 1000 for each in answer["next_runs_ms"])
    assert time.strftime("%w %T", time.gmtime(first)) == "0 09:00:00"
    assert before < first <= time.time() + week and later == [first + week, first + 2 * week]
    run(url, "pause", "a")
    assert "next runs: none" in run(url, *words)


def test_caches_of_the_schedule_cannot_be_flushed(
    single: Cluster, url: str, client: Client, tmp_path: Path
) -> None:
    store = ScheduleStore(client, "shop")
    store.set({"a": HOURLY})
    store.save_records({"a": EntryRecord(1, 7)})
    with Client(url) as other:
        for cache in (ENTRIES_CACHE, RUNS_CACHE):
            for prefix in ("", "shop/"):
                with pytest.raises(AccessRefused, match="raftmq schedule delete"):
                    other.cache(cache).flush(prefix)
            assert ask(single.nodes[0], f"/caches/{tmp_path.name}/{cache}", {}, "DELETE")[0] == 403
            words = ["cache", "flush", "--cache", cache, "--dry-run", "--url", url]
            done = CliRunner().invoke(cli, words)
            assert done.exit_code and "stores periodic tasks" in f"{done.output}{done.exception}"
        with pytest.raises(AccessRefused):
            other.cache(ENTRIES_CACHE).delete("applications")
        assert [(each.name, each.count) for each in ListSchedule().act(client).entries] == [
            ("a", 7)
        ]
        # This is the remedy for a damaged bucket.
        assert other.cache(ENTRIES_CACHE).delete(f"shop/{bucket_of('a')}")


def test_entry_from_code_can_be_paused_but_not_changed(url: str) -> None:
    scheduler_of(url, "shop", nightly={"task": "clean", "schedule": 3600}).close()
    assert "beat_schedule" in run(url, "set", "nightly", "t", "--every", "5", fails=True)
    assert "beat_schedule" in run(url, "delete", "nightly", "--yes", fails=True)
    run(url, "pause", "nightly")
    run(url, "run", "nightly")
    (entry,) = run_json(url, "list")["entries"]
    assert (entry["is_in_code"], entry["paused"], entry["next_ms"]) == (True, True, None)
    assert run_json(url, "show", "nightly")["definition"] is None


def test_list_filters_truncates_and_reports_unreadable_entries(url: str, client: Client) -> None:
    store = store_in_the_past(client, 7200)
    bucket = f"shop/{bucket_of('bad')}"
    client.cache(ENTRIES_CACHE, serializer="bytes", capacity_bytes=0).put(bucket, b'{"bad":7}')
    store.set({f"r{n}": HOURLY for n in range(5)} | {"zone": Entry(task="t", cron="x")})
    store.set_paused("r0", True)
    view = ListSchedule(prefix="r", entries=3).act(client)
    assert {e.name: e.is_overdue for e in view.entries} == {"r0": False, "r1": True, "r2": True}
    assert view.entries_count == 5 and "2 listed entries are" in view.schedulers[0].sentence
    assert "the first 3 of 7 entries" in run(url, "list", "--entries", "3")
    errors = {e.name: e.error for e in ListSchedule().act(client).entries if e.error}
    assert "invalid" in errors.pop("bad") and "five fields" in errors.pop("zone") and not errors
    run(url, "delete", "bad", "--yes")


def test_held_unique_task_is_not_listed_as_having_an_eta(client: Client) -> None:
    client.declare_queue("q")
    call = Content({}, {UNIQUE: "a"}, b"")
    client.publish(call, "", "q")
    delivery = client.channel().get("q")
    client.publish(call, "", "q")
    publish(client, "q", not_before_ms=int(time.time() * 1000) + 3_600_000)
    assert delivery and [m.held for m in client.browse("q", "scheduled").messages] == [False, True]
    view = ListSchedule().act(client)
    assert (len(view.scheduled), view.scheduled_count) == (1, 1)


@pytest.mark.slow
def test_overdue_warning_is_confirmed_against_the_entries(url: str, client: Client) -> None:
    store = store_in_the_past(client, 3630)
    store.set({"recent": HOURLY})
    store.save_summary(Summary(1))
    assert ListOverdue().act(client) == []
    store.set({"late": replace(HOURLY, every=3500)})
    store.save_summary(Summary(2**62))  # written before the entry was added
    assert [each.app for each in ListOverdue().act(client)] == ["shop"]
    assert set(run_json(url, "overdue")[0]) == {"app", "is_active", "text", "advice"}
    keys = {"check", "vhost", "text", "advice", "app", "entry", "task", "step_id"}
    assert set(run_json(url, "warnings")[0]) == keys
    doctor = CliRunner().invoke(cli, ["doctor", "--url", url, "--json"])
    assert "Periodic tasks of shop are more than a minute overdue" in doctor.stdout
    store.save_records({"late": EntryRecord(int((time.time() - 100) * 1e6), 1)})
    assert ListOverdue().act(client) == []
    store.delete_records(["late"])
    store.set_paused("late", True)
    assert ListOverdue().act(client) == []


@pytest.mark.slow
def test_arguments_reach_neither_monitors_nor_the_audit_log(tmp_path: Path) -> None:
    trust = Authority(tmp_path / "ca").issue("node", "127.0.0.1")
    with Cluster(tmp_path, nodes=1, settings=secured_by(trust)) as cluster:
        cluster.wait_ready()
        with client_of(cluster) as client:
            for role in ("monitor", "admin"):
                client.add_user(f"{role}1", {"*": role}, "right")
            store_in_the_past(client, 7200).set({"late": HOURLY})
        node, path = cluster.nodes[0], "/schedule/%2F/a"
        admin, monitor = basic("admin1", "right"), basic("monitor1", "right")
        body = {"task": "t", "every": 60, "args": ["secret"], "kwargs": '{"a": "secret"}'}
        body["options"] = {"headers": {"a": "secret"}}
        assert ask(node, path, admin, "PUT", body)[0] == 200
        assert ask(node, path, admin, "PUT", body | {"args": "[secret"})[0] == 400
        definition = ask(node, path, admin)[1]["definition"]
        assert definition["args"] == '["secret"]'
        assert ask(node, path, admin, "PUT", definition)[1]["done"] == 0
        assert ask(node, path, admin)[1]["definition"] == definition
        assert ask(node, path, monitor, "PUT", body)[0] == 403
        assert [ask(node, each, monitor)[0] for each in (path, "/schedule")] == [403, 403]
        assert [each["app"] for each in ask(node, "/schedule/overdue", monitor)[1]] == ["shop"]
        audit = json.dumps(ask(node, "/audit", admin)[1])
        assert audit.count("set schedule entry") == 4 and "secret" not in audit + node.log()


def test_commands_are_audited_once_and_without_arguments(
    single: Cluster, url: str, client: Client, tmp_path: Path
) -> None:
    def records() -> list[Any]:
        found = ask(single.nodes[0], "/audit", {})[1]
        return [each for each in found if each["what"].get("vhost") == tmp_path.name]

    ScheduleStore(client, "shop").set({"of-application": HOURLY})
    with Client(url, name="raftmq") as command:
        cache = command.cache(ENTRIES_CACHE, serializer="bytes", capacity_bytes=0)
        cache.put("plain", b"")
        for key, verb, is_stored in (("plain", "set", False), ("new", "future verb", True)):
            put = cache.plans.put_if(key, b"", 0, 0, ScheduleEdit(verb, "shop", "unrecorded"))
            assert cache.run(put, None) is is_stored
    run(url, "set", "a", "t", "--every", "5", "--args", '["secret"]')
    for words in (("pause",), ("resume",), ("run",), ("delete", "--yes")):
        run(url, *words, "a")
    entry = {"application": "shop", "name": "b", "task": "t", "every": 5, "args": ["secret"]}
    text = json.dumps({"schedules": [entry]})
    done = CliRunner().invoke(cli, ["definitions", "import", "-", "--url", url], input=text)
    assert done.exit_code == 0, done.output
    edits = [*((verb, "a") for verb in ("set", "pause", "resume", "run", "delete")), ("set", "b")]
    eventually(lambda: len(records()) >= len(edits), 20, "the audit records")
    assert [(each["did"], each["what"], each["outcome"]) for each in reversed(records())] == [
        (f"{verb} schedule entry", {"vhost": tmp_path.name, "app": "shop", "name": name}, "done")
        for verb, name in edits
    ]


def test_node_without_the_purpose_field_accepts_the_write() -> None:
    class Released(OnKey, frozen=True, tag=PutCached.__struct_config__.tag):
        value: bytes | int
        ttl_ms: int = 0
        expected: int = -1

    data = msgpack.encode(PutCached(1, "c", "k", b"v", 0, 7, ScheduleEdit("set", "shop", "a")))
    assert msgpack.decode(data, type=Released) == Released(1, "c", "k", b"v", 0, 7)


def test_forgetting_a_schedule_keeps_its_stored_entries(url: str, client: Client) -> None:
    scheduler_of(url, "shop", old={"task": "shop.total", "schedule": 3600}).close()
    ScheduleStore(client, "shop").set({"kept": HOURLY})
    done = run_json(url, "forget", "shop")
    assert set(done) == CHANGE_KEYS and "stored entries (1) are still" in done["warnings"][0]
    assert [each["name"] for each in run_json(url, "list")["entries"]] == ["kept"]
