"""Resolves a client's user name and password from the URL, a file or the environment.

user       from the URL, otherwise RAFTMQ_USER
password   from the URL, otherwise from the URL's `password_file`, otherwise as described in
           `broker.security.credentials`

Files are reread at each login, so passwords can be rotated without restarting the application.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from broker.client.session.url import Address
from broker.errors import ConfigError
from broker.security.credentials import (
    password_from_environment,
    read_password,
    user_from_environment,
)
from broker.wire.access import GUEST

PASSWORD_KEY: Final = "password"
"""Key of the password in the credentials of a `Hello`."""


PROGRAM_MAX: Final = 60
"""Maximum length of a program's name, in characters."""
_CELERY_SUBCOMMANDS: Final = ("worker", "beat", "flower", "events")


def program_name(words: Sequence[str]) -> str:
    """Derive a short display name, such as "celery worker", from a process's command line."""
    path = Path(words[0]) if words else Path()
    name = path.parent.name if path.name == "__main__.py" else path.name
    if name == "celery":
        name = " ".join([name, *[word for word in words[1:] if word in _CELERY_SUBCOMMANDS][:1]])
    name = "python" if name in ("", "-c", "-") else name
    return name[:PROGRAM_MAX].encode("utf-8", "replace").decode()


class LoginData(NamedTuple):
    """The user and the credentials that a client sends when it logs in."""

    user: str
    credentials: dict[str, bytes]

    def __repr__(self) -> str:
        """Return a representation without the password, which error trackers would capture."""
        return f"<login of {self.user}>"


class Login:
    """Callable that looks up a client's current credentials for each login."""

    def __init__(self, address: Address) -> None:
        """Read the initial password. Raise `ConfigError` if it cannot be read."""
        self._address = address
        self._password = self._read_password()

    def __call__(self) -> LoginData:
        """Return the current credentials, reusing the last password if its file is unreadable."""
        with suppress(ConfigError):  # another process may be rewriting the file
            self._password = self._read_password()
        address = self._address
        is_named = address.user != GUEST or address.password
        user = address.user if is_named else user_from_environment() or GUEST
        return LoginData(user, {PASSWORD_KEY: self._password} if self._password else {})

    def _read_password(self) -> bytes:
        address = self._address
        if address.password:
            return address.password.encode()
        if address.password_file:
            return read_password(address.password_file, "URL option password_file:")
        return password_from_environment()
