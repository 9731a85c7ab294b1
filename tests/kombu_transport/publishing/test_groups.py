"""Tests that the tasks of a group are published in a batch."""

import signal
import subprocess
import sys
import threading
import uuid

import pytest
from celery import Celery, group
from kombu import Connection
from kombu.exceptions import OperationalError

from kombu_transport import outages, publish_together
from tests.support.cluster import Cluster, eventually, python_environment

TASKS = 300


def commits(cluster: Cluster) -> float:
    return sum(node.metric("raftmq_commits_total") for node in cluster.running)


def published(cluster: Cluster, **transport_options: bool) -> tuple[int, float]:
    """Publish a group and return the number of queued tasks and of commits it took."""
    queue = f"group-{uuid.uuid4().hex}"
    app = Celery("groups", broker=cluster.url, set_as_current=False)
    app.conf.update(
        task_default_queue=queue,
        task_ignore_result=True,
        broker_transport_options=transport_options,
    )

    @app.task(name="groups.nothing", shared=False)  # type: ignore[untyped-decorator]
    def nothing(number: int) -> None: ...

    nothing.delay(0)  # declares the queue
    before = commits(cluster)
    group(nothing.s(number) for number in range(TASKS)).apply_async()
    taken = commits(cluster) - before
    with Connection(cluster.url) as connection:
        channel = connection.default_channel
        count = channel.queue_declare(queue, passive=True).message_count - 1
        channel.queue_delete(queue)
    app.close()
    return count, taken


def test_group_is_published_in_few_commits(single: Cluster) -> None:
    count, taken = published(single)
    assert count == TASKS
    assert taken < 0.8 * TASKS, "the batch size depends on the speed of the node"


@pytest.mark.slow
def test_batch_groups_false_publishes_tasks_individually(single: Cluster) -> None:
    count, taken = published(single, batch_groups=False)
    assert count == TASKS
    assert taken >= TASKS


FROZEN = """
import sys
from celery import Celery, group
url, queue = sys.argv[1:]
app = Celery("groups", broker=url)
app.conf.update(task_default_queue=queue, task_ignore_result=True)
app.conf.broker_transport_options = {"session_grace": 0.3}
@app.task(name="groups.nothing")
def nothing(number): ...
nothing.delay(0)
print("ready", flush=True)
sys.stdin.readline()
group(nothing.s(number) for number in range(5)).apply_async()
print("done", flush=True)
"""


@pytest.mark.slow
def test_resumed_process_publishes_group_in_new_session(single: Cluster) -> None:
    """Publishing starts before the client detects that its session has expired."""
    queue = f"group-{uuid.uuid4().hex}"
    children = [
        subprocess.Popen(
            [sys.executable, "-c", FROZEN, single.url, queue],
            env=python_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for _ in range(4)
    ]
    (node,) = single.running
    before = node.metric("raftmq_sessions_expired_total")
    for child in children:
        assert child.stdout is not None and child.stdout.readline() == "ready\n"
        child.send_signal(signal.SIGSTOP)
    eventually(
        lambda: node.metric("raftmq_sessions_expired_total") >= before + len(children),
        20,
        "the end",
    )
    for child in children:
        assert child.stdin is not None
        child.stdin.write("continue\n")  # already buffered when the process resumes
        child.stdin.flush()
        child.send_signal(signal.SIGCONT)
    assert [child.communicate(timeout=60)[0] for child in children] == ["done\n"] * len(children)
    assert single.queue(queue).ready == 6 * len(children)


def test_oversized_group_raises_operational_error(single: Cluster) -> None:
    app = Celery("groups", broker=single.url, set_as_current=False)
    app.conf.update(task_default_queue=f"group-{uuid.uuid4().hex}", task_ignore_result=True)

    @app.task(name="groups.large", shared=False)  # type: ignore[untyped-decorator]
    def large(body: str) -> None: ...

    with pytest.raises(OperationalError, match="the limit is"):
        group(large.s("x" * (17 << 20)) for _ in range(2)).apply_async()
    app.close()


def send_group(app: Celery) -> None:
    group([app.signature("groups.remote")] * 2, app=app).apply_async(retry=False)


def send_block(app: Celery) -> None:
    app.conf.task_publish_retry = False
    with publish_together(app):
        app.send_task("groups.remote")
        app.send_task("groups.remote")


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize("send", [send_group, send_block])
def test_unconfirmed_tasks_are_not_resent_without_retries(single: Cluster, send) -> None:
    queue, (node,) = f"group-{uuid.uuid4().hex}", single.running
    with Celery("groups", broker=single.url, set_as_current=False) as app:
        app.conf.update(task_default_queue=queue, broker_transport_options={"request_timeout": 2})
        app.send_task("groups.remote")
        single.pause(node)
        resume = threading.Timer(2.8, single.resume, [node])  # in time for a second attempt
        resume.start()
        try:
            with pytest.raises(OperationalError, match="may have been queued"):
                send(app)
        finally:
            resume.join()
        eventually(lambda: not outages.known, 20, "the end of the outage")
        app.send_task("groups.remote")
    assert single.queue(queue).ready <= 4
