"""Reports the unexpected errors of background jobs, which have no caller to raise them to.

Python prints a thread's error to standard error, bypassing the log, and reports an asyncio task's
error only once the task is garbage collected. Start jobs with `daemon_thread`, `start_timer`,
`native_threads.start_thread` or `futures.start_task` instead.
"""

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

log = logging.getLogger("raftmq.background")

failed_jobs: Final[set[str]] = set()
"""The jobs that have failed in this process, which a node reports in a health warning.

Job names must be constants, so that the set is bounded.
"""


def report_failure(job: str, error: BaseException) -> None:
    """Log a job's error with its traceback, and add the job to `failed_jobs`."""
    log.error("the background job %s failed: %r", job, error, exc_info=error)
    failed_jobs.add(job)


@contextmanager
def reporting_failure(job: str) -> Iterator[None]:
    """Report and suppress the error of one step of a job, so that the job continues."""
    try:
        yield
    except Exception as error:  # noqa: BLE001  logged with its traceback
        report_failure(job, error)


def supervised(run: Callable[[], object], job: str) -> Callable[[], None]:
    """Wrap a thread's main function so that the error that ends it is reported."""

    def run_and_report() -> None:
        try:
            run()
        except (Exception, SystemExit) as error:  # noqa: BLE001  Python ignores a thread's SystemExit
            report_failure(job, error)

    return run_and_report


def daemon_thread(run: Callable[[], object], name: str) -> threading.Thread:
    """Return an unstarted, supervised thread, which is a greenlet under gevent or eventlet."""
    return threading.Thread(target=supervised(run, name), name=name, daemon=True)


def start_timer(delay_s: float, run: Callable[[], object], name: str) -> threading.Timer:
    """Call `run` in a supervised daemon thread after a delay, unless the timer is canceled."""
    timer = threading.Timer(delay_s, supervised(run, name))
    timer.name, timer.daemon = name, True
    timer.start()
    return timer
