"""Tests which workflow a task joins if it is sent from another task's thread."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from broker.client import TaskFilter
from raftmq import async_task
from tests.kombu_transport.lifecycle.support import WAIT_S, history_of

pytestmark = pytest.mark.slow


def test_threads_inherit_the_task_that_they_work_for_while_it_runs(app, client, start_worker):
    has_shared, may_end, has_ended = (threading.Event() for _ in range(3))
    requests = []

    @app.task(name="child", shared=False)
    def child():
        pass

    def send(id, after=None):
        assert after is None or after.wait(WAIT_S)
        child.apply_async(task_id=id)

    @app.task(name="first", bind=True, shared=False)
    def first(task):
        requests.append(task.request)  # as a traceback or a monitoring tool may
        threading.Thread(target=send, args=("late", has_ended)).start()
        (thread := threading.Thread(target=send, args=("thread",))).start()
        thread.join()
        shared.submit(send, "first call").result()
        has_shared.set()
        may_end.wait(WAIT_S)

    @app.task(name="second", shared=False)
    def second():
        shared.submit(send, "second call").result()

    start_worker(pool="threads", concurrency=2)
    with type("Own", (ThreadPoolExecutor,), {})(1) as shared:
        first.apply_async(task_id="first", root_id="root")
        assert has_shared.wait(WAIT_S)
        shared.submit(send, "call without task").result()
        second.apply_async(task_id="second").get(WAIT_S)
    may_end.set()
    history_of(client, "first", 1)
    has_ended.set()
    for id, expected in {
        "thread": ("root", "first"),
        "first call": ("root", "first"),
        "second call": ("second", "second"),
        "call without task": ("call without task", ""),
        "late": ("late", ""),
    }.items():
        history_of(client, id, 1)
        (run,) = client.tasks.runs(TaskFilter(task_id=id))
        assert (run.root_id, run.parent_id) == expected, id


@pytest.mark.parametrize("is_async", [False, True], ids=["asyncio.run", "async_task"])
def test_thread_of_anyio_acts_for_each_caller_and_not_for_its_starter(
    app, client, start_worker, is_async
):
    to_thread = pytest.importorskip("anyio.to_thread")
    may_end = threading.Event()

    @app.task(name="child", shared=False)
    def child():
        pass

    async def send(sender):
        await to_thread.run_sync(lambda: child.apply_async(task_id=f"child of {sender}"))

    async def send_and_stay(sender):
        await send(sender)
        await asyncio.to_thread(may_end.wait, WAIT_S)

    def run(sender):
        asyncio.run(send_and_stay(sender))

    parent = app.task(async_task(send_and_stay) if is_async else run, name="parent", shared=False)
    start_worker(pool="threads", concurrency=3)
    for sender in ("first", "second", ""):
        if sender:
            parent.apply_async([sender], task_id=sender)
        else:
            asyncio.run(send(sender))
        history_of(client, id := f"child of {sender}", 1)
        (sent,) = client.tasks.runs(TaskFilter(task_id=id))
        assert (sent.root_id, sent.parent_id) == (sender or id, sender)
    may_end.set()
