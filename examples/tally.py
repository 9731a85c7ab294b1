"""A Celery application that logs every run of its task, to detect lost and duplicate runs.

    celery --app examples.tally worker           # in one terminal
    python -m examples.tally send 1000           # in another; returns when all are confirmed
    python -m examples.tally count 1000          # waits, then reports lost and duplicate runs

RAFTMQ_URL sets the broker URL, and TALLY_FILE the file to which each run appends a line. All worker
processes and the `count` command must use the same file.
"""

import argparse
import os
import sys
import time
from collections import Counter
from pathlib import Path

from celery import Celery

FILE = Path(os.environ.get("TALLY_FILE", "/tmp/raftmq-tally"))
POLL_S = 0.2

URL = os.environ.get("RAFTMQ_URL", "raftmq://127.0.0.1:7650//")

app = Celery("tally", broker=URL, backend=URL)


@app.task(name="tally.mark")
def mark(number: int) -> None:
    """Append the task's number to the tally file, in one write so that lines cannot interleave."""
    file = os.open(FILE, os.O_APPEND | os.O_CREAT | os.O_WRONLY, 0o644)
    try:
        os.write(file, b"%d\n" % number)
    finally:
        os.close(file)


def send(count: int, *, pause_s: float) -> None:
    """Send tasks 0 to count-1, waiting for each to be confirmed by a majority of the nodes."""
    for number in range(count):
        mark.delay(number)
        if pause_s:
            time.sleep(pause_s)
        if (number + 1) % 500 == 0:
            print(f"sent {number + 1}", flush=True)
    print(f"sent all {count}", flush=True)


def runs() -> Counter[int]:
    """Return how many times each task has run so far."""
    text = FILE.read_text() if FILE.exists() else ""
    return Counter(int(line) for line in text.splitlines())


def count(expected: int, *, timeout_s: float) -> bool:
    """Wait up to `timeout_s` seconds for the tasks, and return whether each ran exactly once."""
    deadline = time.monotonic() + timeout_s
    while len(runs()) < expected and time.monotonic() < deadline:
        time.sleep(POLL_S)
    # A duplicate run may occur shortly after the last task has finished.
    time.sleep(2.0)
    seen = runs()
    lost = [number for number in range(expected) if number not in seen]
    repeated = {number: times for number, times in seen.items() if times > 1}
    print(f"ran {sum(seen.values())} times: {len(lost)} lost, {len(repeated)} more than once")
    if lost:
        print("lost:", *lost[:20])
    if repeated:
        print("repeated:", *(f"{number} ({times} times)" for number, times in repeated.items()))
    return not lost and not repeated


def main() -> int:
    """Run the command and return its exit status, which is 1 if tasks were lost or repeated."""
    parser = argparse.ArgumentParser(description="Send tasks, and count how often they ran.")
    commands = parser.add_subparsers(dest="command", required=True)
    sending = commands.add_parser("send")
    sending.add_argument("tasks", type=int)
    sending.add_argument("--pause-ms", type=float, default=0.0)
    counting = commands.add_parser("count")
    counting.add_argument("tasks", type=int)
    counting.add_argument("--timeout-s", type=float, default=60.0)
    given = parser.parse_args()
    if given.command == "send":
        send(given.tasks, pause_s=given.pause_ms / 1e3)
        return 0
    return 0 if count(given.tasks, timeout_s=given.timeout_s) else 1


if __name__ == "__main__":
    sys.exit(main())
