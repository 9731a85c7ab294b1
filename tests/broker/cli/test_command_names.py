"""Command names, suggestions, and the sections of `raftmq --help`."""

import json
import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery, group
from click.testing import CliRunner, Result

from broker.cli import cli
from broker.cli.root import SECTIONS
from broker.client import Client, TaskFilter
from tests.end_to_end.queries import LIMIT_S
from tests.end_to_end.tasks.shop_app import FOLDER
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed, python_path

PAY = "shop.orders.pay"
BROKEN_ORDER = 4711


def invoke(line: str) -> Result:
    return CliRunner().invoke(cli, shlex.split(line), prog_name="raftmq")


def listed_commands(help_text: str, heading: str) -> list[str]:
    section = help_text.partition(f"\n{heading}:\n")[2].partition("\n\n")[0]
    return re.findall(r"^  (\S+)", section, re.MULTILINE)


def test_every_command_is_in_exactly_one_help_section() -> None:
    text = invoke("--help").output
    listed = [name for heading in SECTIONS for name in listed_commands(text, heading)]
    assert sorted(listed) == sorted(cli.commands)


@pytest.mark.parametrize(
    ("line", "suggestion"),
    [
        ("task lsit", "'list'"),
        ("queue unpause", "'resume'"),
        ("retry", "`raftmq task retry`"),
    ],
)
def test_unknown_command_gets_suggestion(line: str, suggestion: str) -> None:
    result = invoke(line)
    assert result.exit_code == 2 and f"Did you mean {suggestion}?" in result.output


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("worker list --since 2h", "--since requires --lost"),
        ("worker list --died", "--died requires --lost"),
        ("task show id --json --limit 5", "add --timeline"),
    ],
)
def test_option_without_effect_is_rejected(line: str, error: str) -> None:
    result = invoke(line)
    assert result.exit_code == 2 and error in result.output


class Shop:
    """A single node with a Celery application and one worker."""

    def __init__(self, cluster: Cluster, app: Celery, client: Client) -> None:
        self.cluster, self.app, self.client = cluster, app, client

    def text(self, line: str, code: int = 0) -> str:
        result = invoke(f"{line} --url {self.cluster.url}")
        assert result.exit_code == code, (line, result.output, result.exception)
        return result.output

    def json(self, line: str, code: int = 0) -> Any:
        return json.loads(self.text(f"{line} --json", code))

    def failed_task(self) -> str:
        """Run a task that fails, and return its ID once the history has the run."""
        id = str(self.app.send_task(PAY, (BROKEN_ORDER,)).id)
        eventually(lambda: list(self.client.tasks.runs(TaskFilter(task_id=id))), LIMIT_S, "a run")
        return id


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    folder = tmp_path_factory.mktemp("shop")
    (folder / f"broken-{BROKEN_ORDER}").touch()
    with Cluster(tmp_path_factory.mktemp("cluster"), nodes=1) as cluster:
        cluster.wait_settled()
        with (
            entry_points_installed(folder / "installed"),
            Celery("caller", broker=cluster.url, backend=cluster.url, set_as_current=False) as app,
            Client(cluster.url) as client,
            Worker(
                cluster.url,
                folder,
                name="w1",
                queue="celery",
                pool="solo",
                application="tests.end_to_end.tasks.shop_app",
                environment={FOLDER: str(folder), **python_path(folder / "installed")},
            ) as worker,
        ):
            worker.wait_ready()
            yield Shop(cluster, app, client)


@pytest.mark.slow
def test_task_list_stats_and_retry_commands_cover_failed_task(shop: Shop) -> None:
    id = shop.failed_task()
    listed = shop.json(f"task list --task-id {id}")
    assert [task["task_id"] for task in listed["tasks"]] == [id]
    assert PAY in shop.text("task stats")
    assert shop.text("task stats --task nope").startswith("No tasks matching 'nope' have finished")
    hints = shop.text("task failures")
    assert "raftmq task list" in hints and "raftmq task retry" in hints

    retried = shop.json(f"task retry {id}")
    assert not retried["already"]
    assert shop.json(f"task retry {id}") == {**retried, "already": True}


@pytest.mark.slow
def test_show_prints_result_and_timeline(shop: Shop) -> None:
    id = shop.failed_task()
    text = shop.text(f"task show {id}")
    details, _, timeline = text.partition("Timeline: ")
    assert " failed\n" in details and f"raftmq task retry {id}" in details
    assert "sent to queue celery" in timeline
    assert text.count("Traceback") == 1
    assert "Timeline" not in shop.text(f"task show {id} --no-timeline")


@pytest.mark.slow
def test_show_adds_timeline_to_json_only_on_request(shop: Shop) -> None:
    id = shop.failed_task()
    plain, extended = shop.json(f"task show {id}"), shop.json(f"task show {id} --timeline")
    assert extended.pop("timeline")["events"]
    assert extended.pop("workflow") == shop.json(f"task stages {id}")
    assert extended == plain


@pytest.mark.slow
def test_show_locates_waiting_task(shop: Shop) -> None:
    id = shop.app.send_task(PAY, (1,), queue="idle").id
    (place,) = shop.json(f"task show {id}")["found"]
    assert f"{place['id']} in queue idle (ready)" in shop.text(f"task show {id}")


@pytest.mark.slow
def test_show_finds_group_and_exits_with_1_for_unknown_id(shop: Shop) -> None:
    members = [shop.app.signature(PAY, (order,), queue="idle") for order in (1, 2)]
    result = group(members, app=shop.app).apply_async()
    text = shop.text(f"task show {result.id}")
    assert all(member.id in text for member in result.results)
    assert "... and 1 more" in shop.text(f"task show {result.id} --limit 1")

    assert "raftmq task list unknown" in shop.text("task show unknown", code=1)
    assert shop.json("task show unknown --timeline", code=1)["timeline"] is None


@pytest.mark.slow
def test_worker_list_shows_only_workers(shop: Shop) -> None:
    (worker,) = eventually(lambda: shop.json("worker list"), LIMIT_S, "the worker's report")
    assert (worker["worker"], worker["pool"], worker["concurrency"]) == ("w1@test", "solo", 1)
    assert "w1@test" in shop.text("worker list")
    other_vhost = invoke(f"worker list --url {shop.cluster.url.removesuffix('/')}other")
    assert "No workers are connected to virtual host 'other'" in other_vhost.output


@pytest.mark.slow
def test_worker_list_with_lost_option_shows_killed_worker(
    shop: Shop, tmp_path_factory: Any
) -> None:
    folder = tmp_path_factory.mktemp("second")
    with Worker(shop.cluster.url, folder, name="w2", queue="second", pool="solo") as worker:
        worker.wait_ready()
        worker.kill()
        lost = eventually(lambda: shop.json("worker list --lost --died"), LIMIT_S, "a lost worker")
    assert [each["worker"] for each in lost] == ["w2@test"]


@pytest.mark.slow
@pytest.mark.parametrize("state", ["in-flight", "checked-out", "checked_out"])
def test_state_option_accepts_in_flight(shop: Shop, state: str) -> None:
    shop.client.declare_queue(state)
    shop.client.publish(b"body", routing_key=state)
    channel = shop.client.channel()
    assert channel.get(state) is not None
    assert "in flight" in shop.text(f"queue browse {state} --state {state}")
    channel.close()
