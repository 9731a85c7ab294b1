"""Session component that notifies a worker when its in-flight tasks are revoked."""

from collections.abc import Callable

from broker.client.session.core import MessageHandlers, SessionComponent
from broker.wire.tasks import TasksRevoked


class Revocations(SessionComponent):
    """Reports revoked tasks to a callback immediately, even if the application is busy."""

    def __init__(self) -> None:
        self.on_revoked: Callable[[tuple[int, ...]], None] = lambda keys: None
        """Callback that runs on the I/O thread. It must not block or raise."""

    def message_handlers(self) -> MessageHandlers:
        return {TasksRevoked: lambda news: self.on_revoked(news.keys)}
