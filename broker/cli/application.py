"""The connection settings of the Celery application for which `celery raftmq` runs a command."""

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class ApplicationSettings:
    """How a Celery application connects to its cluster."""

    url: str  #: includes the login and the TLS files
    client_options: dict[str, Any]  #: keyword arguments of `Client`
    program: list[str]  #: the words before the command, such as `celery -A shop raftmq`


current: ApplicationSettings | None = None
"""Set while `main` runs for an application. A command's threads would not see a `ContextVar`."""
