"""Holds a group's encoded messages until all of them are known to be valid.

A message is validated after routers, serializers and signal handlers have run, which must happen
only once. The payloads of a large group wait in a temporary file, because they can be far larger
than the group itself: each has a copy of the shared arguments, and of the chord's body.
"""

import os
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import IO, Any, Final, NamedTuple
lazy from tempfile import TemporaryFile

from broker.client.queues.calls import check_publish
from kombu_transport.publishing.revocation import is_control
from kombu_transport.publishing.task_call import Encoded, SentMessage, TaskCall

MEMORY_BYTES_MAX: Final = 16 << 20
"""Size of the payloads that stay in memory. So do the others if no file can be written."""


class _Held(NamedTuple):
    call: TaskCall
    sent: SentMessage
    mandatory: bool
    place: tuple[int, int] | None  #: the offset and size of a payload that is in the file


class HeldMessages:
    """The messages that are to be published on one Kombu connection, in order."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._messages: deque[_Held] = deque()
        self._bytes = 0
        self._file: IO[bytes] | None = None

    def __len__(self) -> int:
        return len(self._messages)

    def add(
        self,
        connection: Any,
        call: TaskCall,
        sent: SentMessage,
        encoded: tuple[int, dict[str, Any] | None, bytes],
        mandatory: bool,
    ) -> bool:
        """Hold a message, or return False if it must be published immediately.

        Raises the error with which the client would reject the message.
        """
        if connection.client is not self._connection or is_control(sent.exchange):
            return False
        priority, options, payload = encoded
        check_publish(connection.broker.io_thread(), sent.exchange, sent.routing_key, payload)
        self._bytes += len(payload)
        place = self._write(payload) if self._bytes > MEMORY_BYTES_MAX else None
        message = Encoded(priority, options, b"" if place else payload, call.is_step(sent))
        call.drop_options()
        sent = SentMessage(message, sent.exchange, sent.routing_key)
        self._messages.append(_Held(call, sent, mandatory, place))
        return True

    def _write(self, payload: bytes) -> tuple[int, int] | None:
        with suppress(OSError):
            self._file = self._file or TemporaryFile(buffering=0)  # noqa: SIM115  see `clear`
            offset = self._file.seek(0, os.SEEK_END)
            if self._file.write(payload) == len(payload):
                return offset, len(payload)
        return None

    def take(self) -> Iterator[tuple[TaskCall, SentMessage, bool]]:
        """Remove each message, and yield it with its call and whether it is mandatory."""
        while self._messages:
            call, sent, mandatory, place = self._messages.popleft()
            if place is not None:
                assert self._file is not None and isinstance(sent.message, Encoded)
                self._file.seek(place[0])
                sent = sent._replace(
                    message=sent.message._replace(payload=self._file.read(place[1]))
                )
            call.held = None
            yield call, sent, mandatory
        self.clear()

    def clear(self) -> None:
        self._messages.clear()
        self._bytes = 0
        if self._file is not None:
            self._file.close()
            self._file = None
