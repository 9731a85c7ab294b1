"""Pipelined publishing, which sends messages without waiting for each confirm.

A message that loses its session, is unroutable or hits a broker limit is considered lost, and is
returned to the caller for republishing.

Messages are sent immediately, so if a group's tasks are generated slowly, the first ones can run in
the meantime.
"""

import time
from collections import deque
from contextvars import ContextVar
from threading import get_ident

from broker.client import Pending
from broker.errors import NoRoute, RaftMQError, ResourceExhausted, Unavailable
from kombu_transport.errors import MaybeQueued, translate_error
from kombu_transport.publishing.task_call import SentMessage, TaskCall


class PublishPipeline:
    """A pipeline of messages that one thread publishes on one channel."""

    def __init__(self, window: int) -> None:
        """Create a pipeline that allows at most `window` unconfirmed messages."""
        self._window = window
        self._thread = get_ident()
        self._unconfirmed: deque[tuple[TaskCall, SentMessage, Pending]] = deque()
        self._lost: list[tuple[TaskCall, SentMessage]] = []
        self._timeout: MaybeQueued | None = None
        self._rejection: RaftMQError | None = None
        self.outage: Unavailable | None = None  #: set if a lost message may have been stored

    @property
    def accepts_caller(self) -> bool:
        """Whether the calling thread owns this pipeline. Other threads publish synchronously."""
        return get_ident() == self._thread

    def add(self, call: TaskCall, sent: SentMessage, pending: Pending) -> None:
        """Track a message that was sent, and wait for the oldest confirm if the window is full.

        Failures of earlier messages are not raised here, because the caller would respond by
        retrying the wrong message.
        """
        self._unconfirmed.append((call, sent, pending))
        while len(self._unconfirmed) >= self._window:
            self._wait()

    def finish(self) -> list[tuple[TaskCall, SentMessage]]:
        """Wait for all confirms, and return the unconfirmed messages that can be republished.

        Raises a channel error if the broker rejected a message permanently, and `MaybeQueued` if
        a deadline passed. The other messages may have been published.
        """
        while self._unconfirmed:
            self._wait()
        if self._timeout is not None:
            raise self._timeout
        if self._rejection is not None:
            raise translate_error(self._rejection) from self._rejection
        lost, self._lost = self._lost, []
        return lost

    def _wait(self) -> None:
        call, sent, pending = self._unconfirmed.popleft()
        if self._timeout is None:
            call.began = time.monotonic()  # the deadline covers only the time spent waiting
        try:
            call.confirm(sent, pending)
        except MaybeQueued as error:
            self._timeout = self._timeout or error
        except (Unavailable, ResourceExhausted, NoRoute) as error:
            if isinstance(error, Unavailable):
                self.outage = error
            self._lost.append((call, sent))
        except RaftMQError as error:
            self._rejection = self._rejection or error


class BlockPipeline(PublishPipeline):
    """The pipeline of a `publish_together` block, which can span several channels."""

    is_open = True

    def __enter__(self) -> BlockPipeline:
        """Collect the publishes of the current context. The caller must still `finish` them."""
        self._token = BLOCK.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        BLOCK.reset(self._token)

    @property
    def accepts_caller(self) -> bool:
        """Whether the caller may use this pipeline. True for all threads until the block exits."""
        return self.is_open


BLOCK: ContextVar[BlockPipeline | None] = ContextVar("raftmq_block", default=None)
"""The innermost `publish_together` block of the current context."""
