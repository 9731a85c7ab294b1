"""The Celery application of `raftmq demo`. Its only task records each execution in a file.

The worker is another process, so environment variables configure the application: RAFTMQ_DEMO_URL
is the URL of the broker, and RAFTMQ_DEMO_FILE the file.
"""

from __future__ import annotations

import os

from celery import Celery

import kombu_transport  # noqa: F401  the import makes raftmq:// known to Kombu

app = Celery("raftmq_demo", broker=os.environ.get("RAFTMQ_DEMO_URL", "raftmq://127.0.0.1:7650//"))
app.conf.update(
    task_ignore_result=True,
    task_acks_late=True,
    broker_connection_retry_on_startup=True,
)


@app.task(name="raftmq_demo.record")  # type: ignore[untyped-decorator]
def record(number: int) -> None:
    """Append the number to the file, in one write, so that lines of several processes do not
    mix."""
    file = os.open(os.environ["RAFTMQ_DEMO_FILE"], os.O_APPEND | os.O_CREAT | os.O_WRONLY, 0o644)
    try:
        os.write(file, b"%d\n" % number)
    finally:
        os.close(file)
