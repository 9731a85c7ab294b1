"""The steps in docs/guides/migrating.md move waiting tasks between RaftMQ and other brokers.

The commands and the script are taken from the guide, with the addresses of servers that the test
starts. A worker on the other broker then runs the tasks.
"""

import re
import shlex
import textwrap
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from benchmarks.rabbitmq_server import rabbitmq_is_installed, rabbitmq_server
from benchmarks.redis_server import redis_is_installed, redis_server
from tests.end_to_end.guides.migration import GUIDE, RUN_S, left, local, run
from tests.support.celery_app import app, record
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq

READY = 40
SCHEDULED = 5
DUE_S = 20.0
CLOCK_S = 0.02
"""Maximum lag of file timestamps, which come from a coarse kernel clock."""
SEND_CHORD = """
import sys
from celery import chord
from tests.support.celery_app import add, app, record

app.conf.result_backend = app.conf.broker_url
chord([add.s(1, 2), add.s(3, 4)], record.si(sys.argv[1], 1)).delay()
"""

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.fixture
def redis(tmp_path: Path) -> Iterator[str]:
    if not redis_is_installed():
        pytest.skip("needs redis-server and the package redis")
    with redis_server(tmp_path / "redis", durable=False) as url:
        yield url


@pytest.fixture
def rabbitmq(tmp_path: Path) -> Iterator[str]:
    if not rabbitmq_is_installed():
        pytest.skip("needs rabbitmq-server")
    with rabbitmq_server(tmp_path / "rabbitmq", nodes=1) as (url, _):
        yield url


def passage() -> str:
    """Return the guide's section on migrating back."""
    return GUIDE.partition("### The way back\n")[2].partition("\n## ")[0]


def run_commands(old: str, new: str, folder: Path, *programs: str) -> None:
    """Run the guide's commands that start with one of these programs."""
    text = passage().replace("\\\n", " ")
    lines = re.findall(r"^ {4}((?:raftmq|celery) .+)$", text, re.MULTILINE)
    assert [line.split()[0] for line in lines] == ["raftmq", "celery"]
    for line in lines:
        program, *words = shlex.split(
            local(line, old, new).replace("-A shop", "-A tests.support.celery_app")
        )
        if program not in programs:
            continue
        if program == "raftmq":
            done = raftmq(*words, cwd=folder, RAFTMQ_URL=old)
            assert done.returncode == 0, done.stderr
        else:
            run("-m", program, *words, url=old)


def run_program(old: str, new: str) -> None:
    """Run the guide's migration script, which also reverses priorities."""
    (block,) = re.findall(r"^( *)```python\n(.*?)^\1```", passage(), re.MULTILINE | re.DOTALL)
    run(
        "-c",
        "from tests.support.celery_app import app\n" + local(textwrap.dedent(block[1]), old, new),
        url=old,
    )


class Shop:
    """Sends numbered tasks, some with an ETA, and records when each is due."""

    def __init__(self, url: str, folder: Path) -> None:
        self._url, self._folder = url, folder
        self.ready = folder / "ready"
        self.due: dict[Path, datetime] = {}

    def send(self) -> None:
        """Send `READY` tasks with rotating priorities, and `SCHEDULED` tasks with an ETA."""
        eta = datetime.now(UTC) + timedelta(seconds=DUE_S)
        with app.connection_for_write(self._url) as connection:
            for number in range(READY):
                words, priority = (str(self.ready), number), priority_of(number)
                record.apply_async(words, priority=priority, connection=connection)
            for number in range(SCHEDULED):
                file = self._folder / f"scheduled-{number}"
                self.due[file] = eta
                record.apply_async((str(file), number), eta=eta, connection=connection)

    def await_all(self) -> list[int]:
        """Run a worker until all tasks are done, and return the order of the ready ones."""
        files = [self.ready, *self.due]

        def count() -> int:
            return sum(len(lines_of(file)) for file in files)

        eventually(lambda: count() >= READY + SCHEDULED, RUN_S, "all tasks to run")
        time.sleep(1.0)  # time for a duplicate to run
        assert count() == READY + SCHEDULED
        for file, due in self.due.items():
            assert len(lines_of(file)) == 1
            early_s = due.timestamp() - file.stat().st_mtime
            assert early_s < CLOCK_S, f"ran {early_s:.3f} s before its time"
        order = [int(number) for number, _ in lines_of(self.ready)]
        assert sorted(order) == list(range(READY))
        return order


def priority_of(number: int) -> int:
    return (0, 3, 6, 9)[number % 4]


def by_urgency(order: list[int]) -> bool:
    """Return whether the tasks ran in RaftMQ's order, highest priority first."""
    priorities = [priority_of(number) for number in order]
    return priorities == sorted(priorities, reverse=True)


@pytest.fixture
def shop(calm_cluster: Cluster, tmp_path: Path) -> Shop:
    shop = Shop(calm_cluster.url, tmp_path)
    shop.send()
    return shop


def worked_off(url: str, shop: Shop, folder: Path) -> list[int]:
    """Return the order in which a single worker on the other broker runs the tasks."""
    with Worker(url, folder):
        return shop.await_all()


@pytest.mark.long
def test_tasks_migrate_to_redis(
    calm_cluster: Cluster, redis: str, shop: Shop, tmp_path: Path
) -> None:
    run_commands(calm_cluster.url, redis, tmp_path, "raftmq", "celery")
    assert left(calm_cluster) == 0
    worked_off(redis, shop, tmp_path)


def test_tasks_migrate_to_redis_with_priorities(
    calm_cluster: Cluster, redis: str, shop: Shop, tmp_path: Path
) -> None:
    run_commands(calm_cluster.url, redis, tmp_path, "raftmq")
    run_program(calm_cluster.url, redis)
    assert left(calm_cluster) == 0
    assert by_urgency(worked_off(redis, shop, tmp_path))


def test_tasks_migrate_to_rabbitmq(
    calm_cluster: Cluster, rabbitmq: str, shop: Shop, tmp_path: Path
) -> None:
    run_commands(calm_cluster.url, rabbitmq, tmp_path, "raftmq", "celery")
    assert left(calm_cluster) == 0
    assert by_urgency(worked_off(rabbitmq, shop, tmp_path))


def test_tasks_and_open_chord_migrate_from_redis(calm_cluster, redis, tmp_path) -> None:
    (line,) = re.findall(r"^ {7}(celery .+)$", GUIDE.replace("\\\n", " "), re.MULTILINE)
    line = local(line, calm_cluster.url, redis).replace("-A shop", "-A tests.support.celery_app")
    shop = Shop(redis, tmp_path)
    shop.send()
    body = tmp_path / "body"
    run("-c", SEND_CHORD, str(body), url=redis)
    run("-m", *shlex.split(line), url=redis)
    with Worker(calm_cluster.url, tmp_path, configuration={"result_backend": redis}):
        shop.await_all()
        assert eventually(lambda: lines_of(body), RUN_S, "the chord's body") == [["1", "w1@test"]]
