"""The Celery application whose round trips `benchmarks.results` measures."""

import os
import time
from pathlib import Path

from celery import Celery

URL = "RAFTMQ_BENCH_URL"
RESULTS = "RAFTMQ_BENCH_RESULTS"
"""Environment variable with the result backend's URL; if empty, the broker is used."""
LATE = "RAFTMQ_BENCH_ACKS_LATE"
"""Environment variable that enables late acknowledgement unless it is empty."""
CONFIRM = "RAFTMQ_BENCH_CONFIRM_RESULTS"
"""Environment variable that, if not empty, makes the worker wait for each result to be stored."""
KEPT = "RAFTMQ_BENCH_RESULTS_KEPT_S"
"""Environment variable with the result expiry in seconds."""
DAY_S = 86_400


def application(url: str, results: str = "", kept_s: int = DAY_S) -> Celery:
    """Create the application with `url` as its broker and, by default, its result backend."""
    app = Celery("results", broker=url, backend=results or url, set_as_current=False)
    if url.startswith("amqp"):
        app.conf.update(task_default_queue_type="quorum", task_create_missing_queue_type="quorum")
    app.conf.update(
        task_acks_late=bool(os.environ.get(LATE, "yes")),
        result_expires=kept_s,
        worker_prefetch_multiplier=4,
        broker_connection_retry_on_startup=True,
        result_backend_transport_options={"confirm_results": bool(os.environ.get(CONFIRM))},
    )

    @app.task(name="results.add", shared=False)
    def add(x: int, y: int) -> int:
        return x + y

    @app.task(name="results.hold", shared=False)
    def hold(gate: str) -> None:
        """Keep a worker process busy until the file `gate` exists."""
        while not Path(gate).exists():
            time.sleep(0.002)

    @app.task(name="results.total", shared=False)
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    return app


app = application(
    os.environ.get(URL, "memory://"), os.environ.get(RESULTS, ""), int(os.environ.get(KEPT, DAY_S))
)
