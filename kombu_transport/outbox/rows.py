"""The rows of the outbox table, and the interface through which they are read and deleted."""

import time
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, Protocol

import msgspec

TABLE_NAME: Final = "raftmq_outbox"
APPLICATION_CHARS_MAX: Final = 200
BATCH_MAX: Final = 250
"""Maximum number of rows that are read, published and deleted together."""


class Declaration(msgspec.Struct, frozen=True, array_like=True):
    """A call of the `Client` method that declares or binds a queue or an exchange."""

    method: str
    args: tuple[str, ...]
    options: dict[str, Any]


class StoredMessage(msgspec.Struct, frozen=True):
    """A finished message, which can be published without the task's code."""

    payload: bytes
    exchange: str
    routing_key: str
    priority: int
    options: dict[str, Any]  #: publish options, as of `created_ms`
    mandatory: bool
    declarations: list[Declaration]
    created_ms: int
    vhost: str | None = None  #: of the sender; None in rows of 0.5.0 and earlier


class Row(NamedTuple):
    """The columns of a row, except for the last error."""

    id: str  #: 32 random hexadecimal digits
    application: str  #: the Celery application, whose workers send the row
    due_us: int  #: when the sweeper may send the row; also determines the order
    task: str  #: task name and ID, for operators
    message: bytes  #: an encoded `StoredMessage`


class Table(Protocol):
    """The outbox table of one database. Each method runs in a transaction of its own."""

    def by_id(self, ids: Sequence[str]) -> list[Row]:
        """Return those of the rows that exist, ordered by `due_us`."""

    def due(self, application: str, now_us: int) -> list[Row]:
        """Return the oldest due rows, at most `BATCH_MAX`."""

    def applications(self, due_before_us: int) -> list[str]:
        """Return the applications that have a row that was due before the given time."""

    def stranded_tables(self, due_before_us: int) -> list[str]:
        """Return the outbox tables of other schemas that have such a row."""

    def delete(self, ids: Sequence[str]) -> None: ...

    def postpone(self, id: str, due_us: int, error: str) -> None:
        """Record why a row was rejected, and when to send it again."""

    def close(self) -> None:
        """Close the calling thread's database connection."""


def now_us() -> int:
    return time.time_ns() // 1000
