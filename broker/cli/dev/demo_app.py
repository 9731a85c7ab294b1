"""The Celery application for `raftmq demo`. Its only task records each execution in a file.

The worker runs in another process, so the application is configured through the environment:
RAFTMQ_DEMO_URL is the broker URL and RAFTMQ_DEMO_FILE is the file's path.
"""

import os

from celery import Celery

URL = os.environ.get("RAFTMQ_DEMO_URL", "raftmq://127.0.0.1:7650//")

app = Celery("raftmq_demo", broker=URL, backend=URL)


@app.task(name="raftmq_demo.record")  # type: ignore[untyped-decorator]
def record(number: int) -> None:
    """Append the number to the file in a single write, so that processes do not interleave."""
    file = os.open(os.environ["RAFTMQ_DEMO_FILE"], os.O_APPEND | os.O_CREAT | os.O_WRONLY, 0o644)
    try:
        os.write(file, b"%d\n" % number)
    finally:
        os.close(file)
