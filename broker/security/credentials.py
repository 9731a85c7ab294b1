"""The secrets of clients and nodes: how they are read, and how passwords are hashed.

The client that sets a password hashes it, so neither a log entry nor a node's disk has it.
Each hash records its scrypt parameters; with `PASSWORD_COST` a check takes 16 MiB and about 0.1 s.

RAFTMQ_USER            the user
RAFTMQ_PASSWORD        the password
RAFTMQ_PASSWORD_FILE   a file with the password, in place of RAFTMQ_PASSWORD

No error shows a word of a password or of a file.

    RAFTMQ_CLUSTER_SECRET        the secret
    RAFTMQ_CLUSTER_SECRET_FILE   a file with it, one in a line; blank lines do not count

No secret is in a log line or in the text of an error.
"""

from __future__ import annotations

import hashlib
import logging
import os
import secrets
from contextlib import suppress
from hmac import compare_digest
from pathlib import Path
from typing import Final

from broker.config import (
    SECRETS,
    Config,
    option,
    parse_addresses,
    parse_cluster_nodes,
    variable,
)
from broker.errors import ConfigError
from broker.security.tls import WatchedFiles
from broker.system.text_files import decoded, expanded
from broker.wire.access import PASSWORD_COST, PasswordHash, ScryptCost

SALT_BYTES: Final = 16
GENERATED_BYTES: Final = 18


def hashed(password: bytes, salt: bytes = b"", cost: ScryptCost = PASSWORD_COST) -> PasswordHash:
    """Return a password as the cluster keeps it. salt: b"" for a new one."""
    salt = salt or secrets.token_bytes(SALT_BYTES)
    digest = hashlib.scrypt(
        password, salt=salt, n=cost.n, r=cost.r, p=cost.p, maxmem=2 * cost.memory_bytes, dklen=32
    )
    return PasswordHash(salt, digest, cost=cost)


def matches(password: bytes, kept: PasswordHash) -> bool:
    """Return whether this is the password. It takes as long for a wrong one.

    A password that came out of a file may have a line end or a blank behind it that nobody sees, or
    the encoding of Windows. So the same password without them is right too.
    """
    typed = _as_typed(password)
    tries = (password,) if typed in (password, b"") else (password, typed)
    return any(
        compare_digest(hashed(each, kept.salt, kept.cost).digest, kept.digest) for each in tries
    )


def _as_typed(password: bytes) -> bytes:
    try:
        password.decode()
    except UnicodeDecodeError:
        with suppress(UnicodeDecodeError):
            password = password.decode("cp1252").encode()
    return password.rstrip()


def generated() -> str:
    """Return a new password, which can stand in a URL as it is."""
    return secrets.token_urlsafe(GENERATED_BYTES)


USER: Final = "RAFTMQ_USER"
PASSWORD: Final = "RAFTMQ_PASSWORD"
PASSWORD_FILE: Final = "RAFTMQ_PASSWORD_FILE"
BYTES_MAX: Final = 1024
"""Limit for a password or a secret. A longer one is a mistake, such as a wrong file."""


def own_user() -> str:
    """Return the user in the environment; "" if there is none."""
    return os.environ.get(USER, "").rstrip("\r\n")


def own_password() -> bytes:
    """Return the password in the environment; b"" if there is none. Raise `ConfigError` if it
    cannot be read."""
    said, path = os.environ.get(PASSWORD, ""), os.environ.get(PASSWORD_FILE, "")
    if said and path:
        raise ConfigError(f"{PASSWORD} and {PASSWORD_FILE} are both set: remove one of them")
    return read_password(path, PASSWORD_FILE) if path else os.fsencode(said)


def read_password(path: str, setting: str) -> bytes:
    """Return the password in a file, without the end of its line. Raise `ConfigError` if there is
    none."""
    place = f"{setting} {path}"
    return password_in(_read(path, place), place)


def password_in(text: str, place: str) -> bytes:
    """Return the password that is the only line of a text. place: where it is, for errors."""
    return _secrets_in(text, place)[0]


def without_blanks_behind(text: str) -> str:
    """Return a password that is to be set, without the blanks at the end of its line.

    Nobody sees them in a file, and nobody would type them. Who logs in with them gets in, too.
    """
    return "\n".join(line.rstrip(" \t") for line in text.splitlines())


def _read(path: str, place: str) -> str:
    try:
        with open(expanded(path), "rb") as file:
            data = file.read((BYTES_MAX + 2) * LINES_MAX * 4)
    except OSError as error:
        raise ConfigError(f"{place}: it cannot be read ({error.strerror})") from error
    return decoded(Path(path), data)


def _secrets_in(text: str, place: str, least: int = 1, most: int = 1) -> tuple[bytes, ...]:
    """Return the lines of a text that are not blank. least: characters of each. most: lines."""
    wanted, one, size = "the password", "the password", ""
    if least > 1:
        wanted = f"a secret of {least} characters or more"
        one, size = "the one that counts", "a secret of "
    lines = [line for line in text.splitlines() if line.strip()]
    if not lines:
        raise ConfigError(f"{place} is empty: put {wanted} there")
    if len(lines) > most:
        advice = f": leave only {one}" if most == 1 else f"; the limit is {most}"
        raise ConfigError(f"{place} has {len(lines)} lines{advice}")
    if min(map(len, lines)) < least:
        raise ConfigError(
            f"{place} has a secret that is too short: use {least} characters or more, for "
            "example what `openssl rand -base64 24` prints"
        )
    found = tuple(line.encode("utf-8", "surrogateescape") for line in lines)
    if max(map(len, found)) > BYTES_MAX:
        raise ConfigError(f"{place} has {size}more than {BYTES_MAX} bytes: is it the right file?")
    return found


LEAST: Final = {"cluster_secret": 16, "admin_password": 8}
"""Characters that a secret has at least."""
LINES_MAX: Final = 10

log = logging.getLogger("raftmq.node")


class Secret:
    """One secret setting of a node."""

    def __init__(self, config: Config, name: str) -> None:
        """name: the field of `Config`. Raise `ConfigError` if the secret cannot be used."""
        self._name, self._value = name, getattr(config, name)
        self._path: str = getattr(config, f"{name}_file")
        self._files = WatchedFiles(self._path)
        self.lines = self._read()  #: the first is said, all are believed; (): there is none

    def look(self) -> bool:
        """Read the file again if it was replaced. Return whether there are other secrets now."""
        before = self.lines
        kept = "the secrets that were used until now stay in use: %s"
        self._files.look(self._load, lambda error: log.error(kept, error))
        return self.lines != before

    def _load(self) -> None:
        self.lines = self._read()

    def _read(self) -> tuple[bytes, ...]:
        text, place = self._value, variable(self._name)
        if self._path:
            place = f"{option(self._name)}-file {self._path}"
            text = _read(self._path, place)
        elif not text:
            return ()
        if self._name != "cluster_secret":
            return _secrets_in(without_blanks_behind(text), place, LEAST[self._name])
        text = "\n".join(map(str.strip, text.splitlines()))  # nobody types it: no space is meant
        return _secrets_in(text, place, LEAST[self._name], LINES_MAX)


def own_cluster_secret() -> bytes:
    """Return the secret of the nodes, on the machine of one; b"" if there is none to be read."""
    said, path = (
        os.environ.get(variable(name), "") for name in ("cluster_secret", "cluster_secret_file")
    )
    with suppress(ConfigError):
        config = Config(cluster_secret=said, cluster_secret_file=path)
        return next(iter(Secret(config, "cluster_secret").lines), b"")
    return b""


def own_nodes() -> frozenset[str]:
    """Return the hosts of the cluster's nodes, as far as the settings of one name them."""
    own = (os.environ.get(variable(name), "") for name in ("advertise_host", "http_host", "host"))
    found = {host.lower() for host in own if host}
    for name, parse in (("cluster_nodes", parse_cluster_nodes), ("join", parse_addresses)):
        with suppress(ConfigError):
            found |= {peer.host.lower() for peer in parse(os.environ.get(variable(name), ""))}
    return frozenset(found)


def check_secrets(config: Config) -> None:
    """Raise `ConfigError` if a secret of these settings cannot be used."""
    for name in SECRETS:
        Secret(config, name)


def admin_password(config: Config) -> bytes:
    """Return the password that the user admin of a new cluster gets; b"" if there is none."""
    return next(iter(Secret(config, "admin_password").lines), b"")
