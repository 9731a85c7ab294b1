"""Follows the manual's steps for a paused restore, with real nodes and a Celery worker."""

import json
import time
from pathlib import Path

import msgspec
import pytest

from broker.client import Client
from broker.client.schedule_store import ScheduleStore
from broker.client.schedules import (
    DescribedEntry,
    Description,
    Entry,
    EntryRecord,
    describe,
    record_key,
)
from tests.browser.shop import Shop
from tests.end_to_end.http_calls import done
from tests.end_to_end.operations import error_of, run
from tests.end_to_end.storage.disks import restored
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq

pytestmark = pytest.mark.slow

CONFIRM = "shop.mail.confirm"
HOUR_US = 3_600_000_000


def store_entries(client: Client) -> None:
    """Store schedule entries of both kinds. Only those named `late-...` are overdue."""
    now_us = time.time_ns() // 1000
    store = ScheduleStore(client, "shop", now_us=lambda: now_us - 2 * HOUR_US)
    store.set(dict.fromkeys(("late-stored", "sent", "held"), Entry(task=CONFIRM, every=3600.0)))
    store.save_records({"sent": EntryRecord(now_us)})
    in_code = {"late-code": now_us - HOUR_US, "held-code": now_us, "next": now_us + HOUR_US}
    entries = [DescribedEntry(name, CONFIRM, "hourly") for name in in_code]
    describe(client.results, "shop", Description(1, entries))
    for name, next_us in in_code.items():
        record = msgspec.json.encode(EntryRecord(1, next_us=next_us))
        client.results.put(record_key("shop", name), record, ttl=3600.0)
    store.set_paused("held", True)
    store.set_paused("held-code", True, is_in_code=True)


def test_operator_revokes_finished_task_and_resumes(tmp_path: Path) -> None:
    file = tmp_path / "shop.backup"
    with Cluster(tmp_path / "old", nodes=1, shards=4) as old:
        old.wait_ready()
        with Shop(old.url, tmp_path) as shop:
            finished, unfinished = shop.send(CONFIRM), shop.send(CONFIRM)
        with Client(f"raftmq://{old.nodes[0].address}/other") as client:
            store_entries(client)
        run(old, "queue create held")
        run(old, "queue pause held")
        run(old, f"backup {file}")

    report = raftmq("restore", file, "--shards", 4, "--data-dir", "drill", cwd=tmp_path).stdout
    assert "Queued: 2 messages. Overdue: 0 scheduled messages and 2 schedule entries." in report
    assert "late-stored" in report and "late-code" in report

    with restored(file, tmp_path / "new", 3) as new:
        new.wait_ready()
        with Shop(new.url, tmp_path) as shop, shop.worker():
            eventually(lambda: shop.app.control.ping(limit=1), 30.0, "the worker's reply")
            assert "raftmq cluster resume" in run(new, "status")
            assert "raftmq cluster resume" in run(new, "queue show celery")
            assert "raftmq cluster resume" in error_of(new, "queue resume celery")
            exported = json.loads(run(new, "definitions export"))["queues"]
            assert [each["name"] for each in exported if each.get("paused")] == ["held"]
            assert finished in run(new, "task list --state queued --json")
            run(new, f"task revoke {finished} --yes")

            assert "resumed delivery" in run(new, "cluster resume")
            for id, state in ((unfinished, "SUCCESS"), (finished, "REVOKED")):
                result = shop.app.AsyncResult(id)
                result.get(timeout=30.0, propagate=False)
                assert result.state == state
        assert "cluster resume" not in run(new, "status")
        assert json.loads(run(new, "cluster resume --json"))["was_paused"] is False
        assert done(new.nodes[0], "POST", "/cluster/resume", {}) == {"was_paused": False}
