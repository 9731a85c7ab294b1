"""Reports that a full cluster may discard the tasks that Celery has purged or revoked.

Celery's calls can only return a count, and an exception would suggest that nothing was removed. So
this is logged, and `celery purge` also exits with 1 once it has purged all of its queues.
"""

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final
from weakref import WeakKeyDictionary

import click

from broker.client import Client
from broker.client.queues.removals import RemovalCheck, unfinalized_lines
from broker.errors import RaftMQError

logger = logging.getLogger(__name__)

CHECK_TIMEOUT_S: Final = 2.0
CHECK_INTERVAL_S: Final = 10.0
"""Minimum time between the checks of revocations, because a check queries every node."""

_next_check: WeakKeyDictionary[Client, float] = WeakKeyDictionary()


@contextmanager
def reporting_purge(client: Client, queue: str) -> Iterator[None]:
    """Surround the purge of a queue. A check that fails does not affect it."""
    check = None
    with suppress(RaftMQError):
        check = RemovalCheck(client, CHECK_TIMEOUT_S)
    yield
    with suppress(RaftMQError):
        for line in unfinalized_lines(check.unfinalized([queue]) if check else 0):
            text = f"purged queue {queue!r}; {line}"
            context = click.get_current_context(silent=True)
            if context is not None and context.command.name == "purge":
                context.call_on_close(partial(_fail, text))
            else:
                logger.warning("%s", text)


def _fail(text: str) -> None:
    click.echo(text, err=True)
    raise SystemExit(1)


def report_revocation(client: Client, removed: int) -> None:
    """Check the cluster after a revocation has removed a number of messages."""
    if not removed or time.monotonic() < _next_check.get(client, 0.0):
        return
    _next_check[client] = time.monotonic() + CHECK_INTERVAL_S
    with suppress(RaftMQError):
        for line in unfinalized_lines(RemovalCheck(client, CHECK_TIMEOUT_S).unfinalized()):
            logger.warning("revoked queued tasks; %s", line)
