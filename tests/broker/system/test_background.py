"""Tests that background jobs report their errors, and that the source starts no others."""

import asyncio
import re
import subprocess
import sys

import pytest

from broker.system.background import daemon_thread
from broker.system.futures import call_in_thread, start_task
from tests.support.cluster import ROOT, python_environment

START = re.compile(
    r"\b(Thread|Timer|\w+PoolExecutor|create_task|ensure_future|run_in_executor"
    r"|run_coroutine_threadsafe|start_new_thread|spawn|spawn_n|spawn_later)[()]"
)
SUPERVISED = re.compile(r"\bsupervised\(|\bawait \S+run_in_executor\(")
READ_BY_CALLER = [
    "broker/backup/held_node.py: ThreadPoolExecutor",
    "broker/backup/recovery_links.py: create_task",
    "broker/cli/commands/bench.py: ThreadPoolExecutor",
    "broker/http/cached_response.py: create_task",
    "broker/http/endpoints.py: create_task",
    "broker/server/startup.py: ensure_future",
    "broker/system/futures.py: create_task",
    "broker/testing/celery_worker.py: ThreadPoolExecutor",
    "kombu_transport/aio.py: ensure_future",
    "kombu_transport/app/singleton.py: run_coroutine_threadsafe",
    "kombu_transport/declaring.py: ThreadPoolExecutor",
    "kombu_transport/results/awaiting.py: ThreadPoolExecutor",
    "kombu_transport/results/awaiting.py: ensure_future",
    "kombu_transport/runtime/async_resources.py: run_coroutine_threadsafe",
    "kombu_transport/runtime/async_scopes.py: ThreadPoolExecutor",
    "kombu_transport/worker/bootsteps/arguments.py: ThreadPoolExecutor",
]
"""The tasks and executors whose results, and therefore errors, are read where they are started."""


def test_source_starts_no_unsupervised_threads_or_tasks():
    found = [
        f"{path.relative_to(ROOT).as_posix()}: {start[1]}"
        for package in ("broker", "kombu_transport", "raftlog", "raftmq")
        for path in (ROOT / package).rglob("*.py")
        for line in path.read_text("utf-8").splitlines()
        if (start := START.search(line)) and not SUPERVISED.search(line)
    ]
    assert sorted(found) == READ_BY_CALLER, "see broker/system/background.py"


@pytest.mark.parametrize(("run", "kind"), [({}.popitem, KeyError), (sys.exit, SystemExit)])
def test_error_of_a_thread_is_logged_or_passed_to_its_caller(run, kind, caplog):
    assert isinstance(call_in_thread(run, "example").exception(10), kind)
    thread = daemon_thread(run, "example")
    thread.start()
    thread.join()
    assert [each.exc_info[0] for each in caplog.records if "example" in each.message] == [kind]


def test_task_logs_an_error_but_not_its_cancellation(caplog):
    async def main():
        loop = asyncio.get_running_loop()
        failing = start_task(loop, asyncio.to_thread({}.popitem), "failing")
        canceled = start_task(loop, asyncio.Event().wait(), "canceled")
        canceled.cancel()
        await asyncio.wait([failing, canceled])
        assert "failing failed: KeyError" in caplog.text
        assert "CancelledError" not in caplog.text

    asyncio.run(main())


GREEN = """
import time
from broker.client.session.waiting import Platform
from broker.system.background import daemon_thread, failed_jobs

def wait_for(job):
    while job not in failed_jobs:
        time.sleep(0.01)

Platform().start({}.popitem, "native")
wait_for("native")
Platform().background_runner("greenlet")({}.popitem)
wait_for("greenlet")
daemon_thread({}.popitem, "patched").start()
wait_for("patched")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "patch"), [("gevent.monkey", "patch_all"), ("eventlet", "monkey_patch")]
)
def test_errors_are_logged_after_monkey_patching(module, patch):
    command = [sys.executable, "-c", f"import {module}; {module}.{patch}(){GREEN}"]
    done = subprocess.run(
        command, env=python_environment(), capture_output=True, text=True, timeout=60, check=True
    )
    assert re.findall(r"job (\w+) failed", done.stderr) == ["native", "greenlet", "patched"]
