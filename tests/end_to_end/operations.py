"""Publishes tasks to a real cluster, and runs an operator's commands on them."""

import json
import shlex
import uuid
from typing import Any

from click.testing import CliRunner

from broker.cli import cli
from broker.client import Client, Content
from broker.protocol import encode_content, task_key
from tests.end_to_end.http_calls import done
from tests.support import commands
from tests.support.cluster import Cluster, eventually

LIMIT_S = 20.0
TASK = "shop.tasks.pay"


def run(cluster: Cluster, line: str) -> str:
    result = CliRunner().invoke(cli, [*shlex.split(line), "--url", cluster.url])
    assert result.exit_code == 0, (line, result.output, result.exception)
    return result.stdout


def audit_log(cluster: Cluster) -> list[dict]:
    return done(cluster.nodes[0], "GET", "/audit")


def publish(
    client: Client, queue: str, count: int = 1, *, task: str = TASK, **options: Any
) -> list[str]:
    """Publish Celery-style messages and return their task IDs."""
    ids = [uuid.uuid4().hex for _ in range(count)]
    for number, id in enumerate(ids):
        content = Content(
            {"content_type": "application/json"}, {"task": task, "id": id}, b"[[%d], {}]" % number
        )
        client.publish_nowait(
            encode_content(content), routing_key=queue, options={"key": task_key(id), **options}
        )
    client.flush()
    return ids


def raftmq(cluster: Cluster, *words: object, code: int = 0, text: bool = False) -> Any:
    """Run a command. Return its JSON output or, with `text`, its stdout and stderr."""
    result = commands.raftmq(
        *words,
        *([] if text else ["--json"]),
        cwd=cluster.directory,
        timeout_s=LIMIT_S,
        RAFTMQ_URL=cluster.url,
    )
    assert result.returncode == code, (result.stdout, result.stderr)
    return result.stdout + result.stderr if text else json.loads(result.stdout)


def waiting(cluster):
    rows = json.loads(run(cluster, "task paused --json"))
    return {(each["task"], each["state"]): each["count"] for each in rows}


def wait_until(cluster, expected):
    eventually(lambda: waiting(cluster) == expected, 20, f"the waiting tasks to be {expected}")


def error_of(cluster, line):
    result = CliRunner().invoke(cli, [*shlex.split(line), "--url", cluster.url])
    assert result.exit_code != 0
    return f"{result.output}{result.exception}"
