"""Tests of the result consumer that need no cluster."""

from collections.abc import Callable
from typing import Any

import pytest
from celery import Celery
from celery.exceptions import TimeoutError as CeleryTimeoutError

from kombu_transport.results.consumer import _AllReady
from tests.broker.client.loopback import Loopback


class Member:
    """A fake result. `meanwhile` simulates another thread acting while the cache is read."""

    def __init__(self, meta: dict[str, Any] | None) -> None:
        self.meta = meta
        self.meanwhile: Callable[[], object] = bool

    @property
    def _cache(self) -> dict[str, Any] | None:
        meanwhile, self.meanwhile = self.meanwhile, bool
        meanwhile()
        return self.meta


def test_group_is_ready_only_after_last_member_despite_concurrent_checks() -> None:
    for done in ([1, 2], [0, 1], [0, 2]):
        members = [Member({} if number in done else None) for number in range(3)]
        group = _AllReady(list(members))
        for number in done:
            members[number].meanwhile = lambda: group.ready  # noqa: B023
        assert not group.ready
        assert not group.ready
        for member in members:
            member.meta = {}
        assert group.ready


@pytest.mark.slow
def test_rejected_watch_is_retried() -> None:
    """Capacity may have been freed since, and without a retry the result would never arrive."""
    with Loopback() as node:
        node.refused_watches = 2
        url = f"kombu_transport.results:RaftMQBackend+{node.url}"
        app = Celery("refused", backend=url, set_as_current=False)
        with pytest.raises(CeleryTimeoutError):
            app.AsyncResult("some").get(timeout=3)
        app.backend.client.close()
        assert node.watched == ["celery-task-meta-some"]
