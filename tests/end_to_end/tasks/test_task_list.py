"""Tests for the task list on a real node: its states, counts, filters, paging and interfaces."""

import json
import shlex
import time
import uuid
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from broker.actions.tasks import list_tasks
from broker.actions.tasks.list_tasks import CountTasks, ListTasks
from broker.cli import cli
from broker.client import Client, Content, EndState, Outcome
from broker.errors import ConfigError, InvalidArgument
from broker.protocol import task_key
from broker.tasks.task_list import run_totals, time_limits
from broker.tasks.task_list.live import LiveTasks
from broker.tasks.task_list.views import COUNTED_STATES, LIVE_STATES, ListedTask
from broker.wire.live_tasks import LiveFilter, Stage
from broker.wire.task_ends import TaskEnd, encode_end
from broker.wire.unique import UNIQUE
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
QUEUES = ("a", "b", "c", "d")


class Tasks:
    """A client that sends Celery-style messages and acts as their worker."""

    def __init__(self, client: Client, url: str) -> None:
        self.client, self.url = client, url
        for queue in QUEUES:
            client.declare_queue(queue)

    def send(
        self, id: str, queue: str = "a", *, in_ms: int = 0, priority: int = 0, **headers: Any
    ) -> None:
        options = {"key": task_key(id)}
        if in_ms:
            options["not_before_ms"] = int(time.time() * 1000) + in_ms
        if "key" in headers:
            headers["x-key"] = headers.pop("key")
        content = Content({}, {"task": "shop.pay", "id": id, **headers}, b"[]")
        self.client.publish_nowait(content, routing_key=queue, priority=priority, options=options)

    def take(self, count: int, queue: str = "a") -> list[Any]:
        self.client.flush()
        self.channel = self.client.channel()
        self.channel.set_prefetch(count)
        consumer = self.channel.consume(queue)
        taken = [self.client.next_event(10.0) for _ in range(count)]
        self.channel.cancel(consumer)
        return taken

    def rows(self, state: str, limit: int = 1000, **filters: Any) -> list[ListedTask]:
        self.client.flush()
        rows: list[ListedTask] = []
        after: tuple[int, ...] | None = ()
        while after is not None:
            page = ListTasks(state=state, limit=limit, after=after, **filters).act(self.client)
            assert len(page.tasks) <= limit
            rows, after = rows + page.tasks, page.next
        return rows

    def ids(self, state: str, limit: int = 1000, **filters: Any) -> list[str]:
        return [row.task_id for row in self.rows(state, limit, **filters)]

    def counts(self, **filters: Any) -> list[int]:
        self.client.flush()
        counts = ListTasks(limit=0, **filters).act_for_cli(self.client).counts
        assert counts is not None and not counts.at_least and not counts.at_most
        return [getattr(counts, state) for state in COUNTED_STATES]

    def command(self, line: str) -> str:
        self.client.flush()
        done = CliRunner().invoke(cli, [*shlex.split(line), "--url", self.url])
        assert done.exit_code == 0, done.output
        return done.output


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("task-list"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def tasks(cluster: Cluster) -> Iterator[Tasks]:
    url = cluster.url.rstrip("/") + f"/{uuid.uuid4().hex}"
    with Client(url) as client:
        yield Tasks(client, url)


def eta(in_s: float) -> str:
    return datetime.fromtimestamp(time.time() + in_s, UTC).isoformat()


def fill(tasks: Tasks) -> None:
    """Put one task or more into every state."""
    for id in ("won", "failed", "revoked"):
        tasks.send(id, key="acme")
    ends = (EndState.SUCCESS, EndState.LOST, EndState.REVOKED)
    for each, state in zip(taken := tasks.take(3), ends, strict=True):
        each.end = encode_end(TaskEnd("shop.pay", state.name, state, key="acme"))
    tasks.channel.settle(taken, Outcome.ACK)
    tasks.send("running", key="acme")
    tasks.send("reserved")
    tasks.send("retry-soon", retries=1, eta=eta(60))
    tasks.take(3)
    tasks.client.describe({"worker": "w1@web1", "running": 0, "free": 1, "reserved": 0})
    tasks.send("ready", "b", key="acme", argsrepr="(4711,)", kwargsrepr="{'password': 'hunter2'}")
    tasks.send("retry-due", "b", retries=2)
    tasks.send("later", "c", in_ms=HOUR_MS, key=7, task="shop.mail")
    tasks.send("retry-later", "c", in_ms=HOUR_MS, retries=1, key="acme")


def test_free_slot_of_stopping_worker_runs_no_task(tasks: Tasks) -> None:
    tasks.send("reserved")
    tasks.take(1)
    tasks.client.describe(
        {"worker": "w1", "running": 0, "free": 1, "reserved": 0, "stopping": True}
    )
    assert (tasks.ids("running"), tasks.ids("queued")) == ([], ["reserved"])


def test_task_is_in_exactly_one_state_and_counts_agree(tasks: Tasks) -> None:
    fill(tasks)
    tasks.client.publish(b"not a task", "", "d")
    assert {state: tasks.ids(state) for state in COUNTED_STATES} == {
        "running": ["running"],
        "queued": ["reserved", "ready", "retry-due"],
        "scheduled": ["later"],
        "retrying": ["retry-soon", "retry-later"],
        "failed": ["LOST"],
        "succeeded": ["SUCCESS"],
    }
    assert tasks.counts() == [1, 3, 1, 2, 1, 1]
    assert [row.state for row in tasks.rows("")] == ["revoked", "failed", "succeeded"]
    reserved, ready, _ = tasks.rows("queued")
    assert (reserved.detail, reserved.worker) == ("reserved", "w1@web1")
    assert (ready.queue, ready.key) == ("b", "acme") and "hunter2" not in ready.arguments
    assert [tasks.ids(state, 1) for state in LIVE_STATES] == list(map(tasks.ids, LIVE_STATES))


def test_filters_apply_to_rows_and_counts(tasks: Tasks) -> None:
    fill(tasks)
    for filters, expected in (
        ({"key": "acme"}, [1, 1, 0, 1, 1, 1]),
        ({"key": "7"}, [0, 0, 1, 0, 0, 0]),
        ({"queue": "c"}, [0, 0, 1, 1, 0, 0]),
        ({"queue": "a"}, [1, 1, 0, 1, 1, 1]),
        ({"task": "mail"}, [0, 0, 1, 0, 0, 0]),
        ({"exact_task": "pay"}, [0, 0, 0, 0, 0, 0]),
        ({"containing": "4711 PAY"}, [0, 1, 0, 0, 0, 0]),
        ({"containing": "471"}, [0, 0, 0, 0, 0, 0]),
        ({"containing": "hunter2"}, [0, 0, 0, 0, 0, 0]),
        ({"containing": "reserved"}, [0, 1, 0, 0, 0, 0]),
        ({"task_id": "retry-later"}, [0, 0, 0, 1, 0, 0]),
        ({"worker": "w1@web1"}, [1, 1, 0, 1, 0, 0]),
    ):
        assert tasks.counts(**filters) == expected, filters
        assert [len(tasks.ids(state, **filters)) for state in COUNTED_STATES] == expected, filters
    assert tasks.counts(until="1h")[4:] == [0, 0]


def test_counts_include_settled_statistics_once(
    tasks: Tasks, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(tasks)
    assert tasks.counts(since="10m")[4:] == tasks.counts(since="2h")[4:] == [1, 1]
    monkeypatch.setattr(run_totals, "now_ms", lambda: int(time.time() * 1000) + HOUR_MS)
    assert tasks.counts()[4:] == tasks.counts()[4:] == [1, 1]
    assert tasks.counts(until="1h")[4:] == [0, 0]


def test_waiting_tasks_are_queued_with_their_obstacle(tasks: Tasks) -> None:
    client = tasks.client
    client.describe({"worker": "w1@web1", "running": 2, "free": 0, "reserved": 0})
    client.pause_queue("b")
    client.hold_key("c", "acme", 3600)
    client.set_key("c", "globex", running=1)
    tasks.send("first", "c", key="globex")
    tasks.send("unique-1", "d", **{UNIQUE: "u"})
    tasks.take(1, "c")
    tasks.take(1, "d")
    client.pause_task("shop.mail")
    tasks.send("name", task="shop.mail", key="acme")
    tasks.send("queue", "b")
    tasks.send("hold", "c", key="acme")
    tasks.send("limit", "c", key="globex")
    tasks.send("free", "c", key="initech")
    tasks.send("gone", "c")
    for id in ("unique-2", "unique-3"):
        tasks.send(id, "d", **{UNIQUE: "u"})
    client.flush()
    client.revoke_tasks(["gone"])
    channel = client.channel()
    channel.consume("a")
    expected = {"name": "paused", "queue": "paused", "hold": "on hold", "limit": "limited"}
    expected |= {"free": "", "unique-3": "unique"}
    eventually(
        lambda: {row.task_id: row.detail for row in tasks.rows("queued")} == expected,
        10,
        "the paused task to be set aside",
    )
    assert tasks.counts()[:4] == [2, 6, 0, 0]
    assert tasks.counts(key="acme")[1] == 2


@pytest.mark.parametrize("limit", [1, 7, 60])
def test_pages_list_every_task_of_all_queues_once(tasks: Tasks, limit: int) -> None:
    for number in range(60):
        tasks.send(f"q{number}", QUEUES[number % 4], priority=number % 3, key=number % 2)
        tasks.send(f"s{number}", QUEUES[number % 4], in_ms=HOUR_MS - 10_000 * number)
    queued = tasks.rows("queued", limit)
    assert sorted(row.task_id for row in queued) == sorted(f"q{n}" for n in range(60))
    assert [r.task_id for r in queued if r.queue == "a"] == [f"q{n}" for n in range(0, 60, 4)]
    assert len(set(tasks.ids("queued", limit, key="1"))) == 30
    assert tasks.ids("scheduled", limit) == [f"s{n}" for n in reversed(range(60))]


def test_message_in_several_queues_is_listed_for_each(tasks: Tasks) -> None:
    names = [f"copy{number}" for number in range(12)]  # more than there are shards
    for name in names:
        tasks.client.declare_queue(name)
        tasks.client.bind_queue(name, "amq.fanout")
    tasks.client.publish(Content({}, {"task": "t", "id": "1"}, b""), "amq.fanout", "")
    assert sorted(row.queue for row in tasks.rows("queued", 1)) == sorted(names)


def test_short_scans_are_exact_however_slow(tasks: Tasks, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("PAGE_S", "COUNT_S"):
        monkeypatch.setattr(list_tasks, name, 0.0)
    monkeypatch.setattr(time_limits, "EXACT_S", 60.0)
    for number in range(2000):
        tasks.send(f"q{number}")
    for number, each in enumerate(taken := tasks.take(600)):
        each.end = encode_end(TaskEnd("shop.pay", f"q{number}", EndState.SUCCESS))
    tasks.channel.settle(taken, Outcome.ACK)
    tasks.send("rare", task="shop.rare")
    tasks.client.flush()
    counts = ListTasks(limit=0, task="pay", queue="a").act(tasks.client).counts
    assert counts and (counts.queued, counts.succeeded, counts.at_least) == (1400, 600, [])
    page = ListTasks(state="queued", task="rare").act(tasks.client)
    assert ([each.task_id for each in page.tasks], page.partial) == (["rare"], False)


def test_misspelled_filter_is_pointed_out(tasks: Tasks) -> None:
    fill(tasks)
    tasks.client.declare_queue("mail")
    line = ["task", "list", "--state", "queued", "--queue", "mial", "--url", tasks.url]
    rejected = CliRunner().invoke(cli, line)
    assert rejected.exit_code and "did you mean --queue mail?" in rejected.output
    for command in ("task list", "task list --limit 0"):
        assert "did you mean --queue mail?" in tasks.command(f"{command} --queue mial")
    for command in ("task counts", "task list --state queued"):
        assert "did you mean --task shop.pay?" in tasks.command(f"{command} --task pya")
    assert "no task matches" in tasks.command("task counts --task zzz")
    assert len(tasks.command("task counts --task pay").splitlines()) == 1
    assert "not exist" not in tasks.command("task list --state queued --queue mail")


def test_counts_report_period_longer_than_week(tasks: Tasks) -> None:
    for line in ("task counts --since 30d", "task counts --until 9d", "task list --since 30d"):
        assert "older than a week are not counted" in tasks.command(line)
    assert tasks.command("task counts --since 7d").endswith("in that period\n")
    assert tasks.command("task counts").endswith("in the last week\n")


def test_long_queue_gives_partial_page_and_bounds(
    tasks: Tasks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_limits, "EXACT_MAX", 1000)
    for number in range(2000):
        tasks.send(f"q{number}", key="common")
        tasks.send(f"s{number}", in_ms=HOUR_MS)
    tasks.send("rare", key="rare", task="shop.rare")
    tasks.send("retry", in_ms=2 * HOUR_MS, retries=1)
    client = tasks.client
    client.flush()
    page = LiveTasks(client, LiveFilter(task="rare")).page("queued", (), 50, 0.0)
    assert page.partial and not page.tasks and 0 < page.scanned < 2000
    assert tasks.ids("queued", task="rare") == ["rare"]
    by_key = LiveTasks(client, LiveFilter(key="rare")).page("queued", (), 50, 0.0)
    assert (by_key.scanned, by_key.next, len(by_key.tasks)) == (1, None, 1)
    browsed = client.browse("a", key="rare")
    assert ([each.task_id for each in browsed.messages], browsed.looked) == (["rare"], 1)
    assert not client.browse("a", "scheduled", key="rare").messages

    first = CountTasks()._count(client, 0.0, 60.0)
    assert (first.queued, first.scheduled, first.retrying) == (2001, 2001, 0)
    assert (first.at_least, first.at_most) == (["retrying"], ["scheduled"])
    whole = CountTasks().act_for_cli(client)
    assert (whole.scheduled, whole.retrying, whole.at_least) == (2000, 1, [])

    def retries() -> tuple[list[str], int]:
        client.flush()
        step = client.tasks.scan(Stage.DELAYED, LiveFilter(is_retry=True))
        return [row.task_id for row in step.rows], step.scanned

    eventually(lambda: retries() == (["retry"], 1), 10, "the retries to be indexed")
    tasks.send("sooner", in_ms=HOUR_MS, retries=3)
    assert retries() == (["sooner", "retry"], 2)
    client.revoke_tasks(["retry"])
    assert retries() == (["sooner"], 1)


def test_unusual_headers_are_listed_as_text(tasks: Tasks) -> None:
    tasks.send("plain")
    tasks.send("odd", task=["x"], retries="many", eta=7, argsrepr={"a": 1}, shadow=b"\xff")
    tasks.send("long", task="x" * 5000, eta="0001-01-01T00:00:00+23:00", argsrepr="y" * 9000)
    tasks.client.publish_nowait(b"bare", routing_key="a")
    rows = tasks.rows("queued")
    assert [(row.task_id, len(row.task)) for row in rows[1:]] == [
        ("odd", 0),
        ("long", 255),
        ("", 0),
    ]
    assert tasks.ids("queued", containing="pay") == ["plain"]


def test_command_and_routes_return_same_list(tasks: Tasks, cluster: Cluster) -> None:
    fill(tasks)
    text = tasks.command("task list --state queued --limit 2")
    assert text.startswith("1 running, 3 queued, 1 scheduled, 2 retrying; 1 failed and 1 succeeded")
    assert "  reserved  " in text and "retry-due" not in text
    assert "retry-due" in tasks.command(text.partition("More tasks: raftmq ")[2].split(" --url")[0])
    assert "--state queued" in tasks.command("task list 4711")
    assert "ready" in tasks.command("queue browse b --key acme")
    assert "retry-due" not in tasks.command("queue browse b --key acme")
    listed = json.loads(tasks.command("task list --state retrying --json"))
    assert listed.pop("gap") is None and listed.pop("progress_unread") == 0
    assert listed.keys() == {"tasks", "next", "partial", "scanned", "unlisted", "now_ms", "counts"}
    assert listed["counts"].keys() == {*COUNTED_STATES, "at_least", "at_most", "last_week_only"}
    assert listed["counts"] == json.loads(tasks.command("task counts --json"))

    def get(path: str) -> Any:
        status, body = cluster.nodes[0].http(f"{path}&vhost={tasks.client.address.vhost}")
        assert status == 200, body
        return msgspec.json.decode(body)

    # A request that is slow to fill the statistics cache returns lower bounds.
    served_path = "/tasks?state=retrying&counts=true&since=1h"
    eventually(
        lambda: get(served_path)["counts"] == listed["counts"] == get("/task-counts?since=1h"),
        20,
        "exact counts",
    )
    served = get(served_path)
    assert [each["task_id"] for each in served["tasks"]] == ["retry-soon", "retry-later"]
    after = ",".join(map(str, get("/tasks?state=queued&limit=2")["next"]))
    assert len(get(f"/tasks?state=queued&after={after}")["tasks"]) == 1
    assert len(get("/tasks?after=&state=failed")["tasks"]) == 1


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"state": "running,failed"}, "cannot be combined"),
        ({"state": "busy"}, "is not one of running, queued"),
        ({"state": "queued", "since": "1h"}, "since applies only to finished runs"),
        ({"state": "running", "error": "KeyError"}, "error applies only to finished runs"),
        ({"state": "queued", "after": (7, 0)}, "after must be"),
        ({"state": "running", "after": (1,)}, "after must be"),
    ],
)
def test_invalid_combination_is_rejected(given: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        ListTasks(**given)


def test_node_rejects_invalid_scan(tasks: Tasks) -> None:
    with pytest.raises(InvalidArgument, match="after"):
        tasks.client.tasks.scan(Stage.WAITING, LiveFilter(), after=(999, 0, 0, 0))
    with pytest.raises(InvalidArgument, match="key has 256 characters"):
        tasks.client.tasks.scan(Stage.WAITING, LiveFilter(key="k" * 256))
    with pytest.raises(InvalidArgument, match="limit"):
        tasks.client.tasks.scan(Stage.WAITING, LiveFilter(), limit=1001)
    tasks.send("far", in_ms=HOUR_MS)
    tasks.send("near")
    tasks.client.flush()
    end = [part for shard in (1, 2, 3) for part in (shard, *[(1 << 64) - 1] * 3)]
    for stage in Stage:
        assert not tasks.client.tasks.scan(stage, LiveFilter(), after=end).rows
