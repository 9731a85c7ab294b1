"""The part of a worker's session that hears which tasks were revoked while workers held them."""

from __future__ import annotations

from collections.abc import Callable

from broker.client.session.core import Part, Takers
from broker.wire.tasks import TasksRevoked


class Revocations(Part):
    """Passes the keys of revoked tasks on at once, whatever the application does meanwhile."""

    def __init__(self) -> None:
        self.on_revoked: Callable[[tuple[int, ...]], None] = lambda keys: None
        """Is called in the session's thread, and must neither wait nor raise."""

    def takers(self) -> Takers:
        return {TasksRevoked: lambda news: self.on_revoked(news.keys)}
