"""Keeps a dead process from making the prefork pool resend its task, hang or crash."""

from collections.abc import Callable
from functools import wraps
from threading import RLock
from typing import Any

from billiard.sharedctypes import synchronized


def reading_last_messages(on_partial_read: Callable[..., None], _: object) -> Callable[..., None]:
    """Wrap the method that resends an unaccepted job, so that it sees a pending acceptance.

    The pool reads the messages of the processes that it has found dead, but not those of one that
    dies while it handles their tasks. A resent job would bypass the checks for a redelivery.
    """

    @wraps(on_partial_read)
    def read_first(pool: Any, job: Any, proc: Any, *args: Any, **options: Any) -> None:
        pool.process_flush_queues(proc)
        on_partial_read(pool, job, proc, *args, **options)

    return read_first


def counting_without_shared_lock(create: Callable[..., Any], _: object) -> Callable[..., Any]:
    """Wrap the method that starts a process, so that its results are counted under a local lock.

    An exiting process polls that counter, and a hard time limit can kill it while it holds the
    shared lock. Only the pool writes the counter, so it does not need that lock.
    """

    @wraps(create)
    def create_and_detach(pool: Any, *args: Any, **options: Any) -> Any:
        process, counters = create(pool, *args, **options), pool._on_ready_counters
        counters[process.pid] = synchronized(counters[process.pid].get_obj(), RLock())
        return process

    return create_and_detach


def skipping_exited(track: Callable[..., None], _: object) -> Callable[..., None]:
    """Wrap the method that watches a process, which fails for one that is not reaped yet."""

    @wraps(track)
    def track_unless_exited(pool: Any, proc: Any, *args: Any, **options: Any) -> None:
        if getattr(proc, "_sentinel_poll", 0) is not None:  # else the pool's timer replaces it
            track(pool, proc, *args, **options)

    return track_unless_exited
