"""The connection settings that `celery raftmq` passes to the `raftmq` command that it starts.

They travel in an environment variable, because other users can read a command line.
"""

import os
from functools import cache
from typing import Any, Final

import msgspec

VARIABLE: Final = "_RAFTMQ_APPLICATION"


class ApplicationSettings(msgspec.Struct, frozen=True):
    """How a Celery application connects to its cluster."""

    url: str  #: includes the login and the TLS files
    client_options: dict[str, Any]  #: keyword arguments of `Client`
    program: list[str]  #: the words before the command, such as `celery -A shop raftmq`


@cache
def application_settings() -> ApplicationSettings | None:
    """Return the settings if `celery raftmq` started this process. Its children do not get them."""
    text = os.environ.pop(VARIABLE, "")
    return msgspec.json.decode(text, type=ApplicationSettings) if text else None
