"""Store every kind of data in a node of an earlier version, then preserve it.

Usage (see README.md):
    python fill.py raftmq://127.0.0.1:7650 PID    kill the node, leaving its data directory
    python fill.py raftmq://127.0.0.1:7650 FILE   take a backup while the client is connected
"""

import os
import random
import signal
import subprocess
import sys
import time
from importlib.util import find_spec

from broker.client import Client

YEAR_2100_MS = 4_102_444_800_000
LARGE = b"large" * 60_000


def fill(url: str, keep: str) -> None:
    """Store the data, then take a backup or kill the node before it flushes its journal."""
    with Client(url, grace=0.1) as client:
        if hasattr(client, "pause_task"):
            _use_task_features(client, url)
        if find_spec("broker.wire.mutes"):  # since 0.3.0
            _run(url, "cluster finalize --yes", "warning mute RaftMQTasksFail 90d --task charge")
        if find_spec("broker.wire.backups"):  # since 0.4.0
            _thin_history(client)
            _run(url, "warning mute RaftMQDiskSlow 90d --node n1")
            _run(url, "backup nightly.backup --every 1d --job nightly")
        if find_spec("broker.services"):  # since 0.5.0
            _send_steps(client)
        _publish(client)
        client.results.put("result", b"value")
        client.results.increment("counter", 7)
        client.results.chord_start("chord", 2)
        client.results.chord_part("chord", "first", b"1")
        client.cache("cache").put("key", {"a": 1})
        lock = client.lock("lock")
        client.results.put("lock-token", b"%d" % lock.acquire())
        lock.release()
        assert client.channel().get("returned") is not None
        client.publish(b"last", "", "journal")
        if keep.isdigit():
            os.kill(int(keep), signal.SIGKILL)
        else:
            command = [sys.executable, "-m", "broker.cli", "backup", keep, "--url", url]
            subprocess.run(command, check=True)


def _use_task_features(client: Client, url: str) -> None:
    """Store the kinds of data that 0.2.0 introduced. Earlier releases lack these imports."""
    from celery import Celery

    from broker.client import TaskFilter, erase_runs
    from broker.wire.task_ends import EndState, TaskEnd
    from kombu_transport import schedules

    client.tasks.keep(keep_ms=3660 * 86_400_000)
    for id in ("kept", "erased"):
        client.tasks.record("plain", TaskEnd("charge", id, EndState.FAILURE, arguments=id))
    assert erase_runs(client, TaskFilter(task_id="erased")).runs == 1
    client.pause_task("export")
    with Celery(broker=url) as app:
        schedules(app).set(
            "remind", "0 7 * * *", app.signature("remind", (17,)), timezone="Asia/Tokyo"
        )
        for tenant in "aab":
            app.send_task("bill", (tenant,), queue="tenants", headers={"x-key": tenant})
        for version in (1, 2):
            app.send_task("render", (version,), queue="unique", headers={"x-unique-task": "page"})
    client.set_key("tenants", "a", running=1)


def _thin_history(client: Client) -> None:
    """Overfill the history with successes, so that a thin block holds the earlier failure."""
    from broker.wire.task_ends import EndState, KeptMessage, TaskEnd

    # The history cannot compress a payload that exceeds zlib's window, but the archive can.
    padding = KeptMessage("", "", 0, random.Random(0).randbytes(33_000))
    client.tasks.keep(bytes_max=1 << 20)
    for number in range(36):
        end = TaskEnd("pad", f"pad-{number}", EndState.SUCCESS, kept=padding)
        client.tasks.record("plain", end)
    while not client.tasks.size().runs_since_ms:
        time.sleep(0.1)


def _send_steps(client: Client) -> None:
    client.declare_queue("steps")
    for step in (1, 2, 1):
        client.publish(b"%d" % step, "", "steps", options={"resend": [[], step, 600_000]})


def _run(url: str, *commands: str) -> None:
    for words in commands:
        subprocess.run(
            [sys.executable, "-m", "broker.cli", *words.split(), "--url", url], check=True
        )


def _publish(client: Client) -> None:
    client.declare_exchange("events", "topic")
    client.declare_queue("plain")
    client.bind_queue("plain", "events", "order.#")
    client.declare_queue("urgent", arguments={"x-max-priority": 5})
    client.declare_queue("limited")
    client.declare_queue("later")
    client.declare_queue("returned")
    client.declare_queue("journal")
    client.set_policy("limit", "^limited$", {"max-length": 2})
    for number in range(3):
        client.publish(b"%d" % number, "events", "order.new")
        client.publish(b"%d" % number, "", "urgent", priority=number)
        client.publish(b"%d" % number, "", "limited")
    client.publish(LARGE, "", "plain")
    client.publish(b"in 2100", "", "later", options={"not_before_ms": YEAR_2100_MS})
    client.publish(b"again", "", "returned")


if __name__ == "__main__":
    fill(*sys.argv[1:])
