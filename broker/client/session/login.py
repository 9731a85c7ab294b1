"""Finds the user and the password of a client: in the URL, a file or the environment.

user       in the URL, else RAFTMQ_USER
password   in the URL, else in the file of its option `password_file`, else as
           `broker.security.credentials` says

Files are read again at each login, so a running program uses a new password without a restart.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from broker.client.session.url import Address
from broker.errors import ConfigError
from broker.security.credentials import own_password, own_user, read_password
from broker.wire.access import GUEST

PASSWORD_KEY: Final = "password"
"""Key of the password in the credentials of a `Hello`."""


PROGRAM_MAX: Final = 60
"""Maximum length of a program's name, in characters."""
_OF_CELERY: Final = ("worker", "beat", "flower", "events")


def program_name(words: Sequence[str]) -> str:
    """Return a short name for a program with this command line, for operators: `celery worker`."""
    path = Path(words[0]) if words else Path()
    name = path.parent.name if path.name == "__main__.py" else path.name
    if name == "celery":
        name = " ".join([name, *[word for word in words[1:] if word in _OF_CELERY][:1]])
    name = "python" if name in ("", "-c", "-") else name
    return name[:PROGRAM_MAX].encode("utf-8", "replace").decode()


class LoginData(NamedTuple):
    """The user and the credentials that a client sends when it logs in."""

    user: str
    credentials: dict[str, bytes]

    def __repr__(self) -> str:
        """Leave out the password, because error trackers show the variables of a program."""
        return f"<login of {self.user}>"


class Login:
    """Returns the login data of one client, for each login anew."""

    def __init__(self, address: Address) -> None:
        """Raise `ConfigError` if the password cannot be read."""
        self._address = address
        self._password = self._find()

    def __call__(self) -> LoginData:
        """Return the present login data. If a file cannot be read, use the password it had last."""
        with suppress(ConfigError):  # another program may be writing the file
            self._password = self._find()
        address = self._address
        is_named = address.user != GUEST or address.password
        user = address.user if is_named else own_user() or GUEST
        return LoginData(user, {PASSWORD_KEY: self._password} if self._password else {})

    def _find(self) -> bytes:
        address = self._address
        if address.password:
            return address.password.encode()
        if address.password_file:
            return read_password(address.password_file, "URL option password_file:")
        return own_password()
