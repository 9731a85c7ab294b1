"""Reads the passwords and secrets of clients and nodes, and hashes passwords.

The client that sets a password hashes it, so the plaintext never reaches the Raft log or a node's
disk. Each hash records its scrypt parameters; with `PASSWORD_COST`, a check takes 16 MiB and about
0.1 s.

    RAFTMQ_USER                  the user name
    RAFTMQ_PASSWORD              the password
    RAFTMQ_PASSWORD_FILE         a file that contains the password, instead of RAFTMQ_PASSWORD
    RAFTMQ_CLUSTER_SECRET        the cluster secret
    RAFTMQ_CLUSTER_SECRET_FILE   a file with one secret per line; blank lines are ignored

Errors and log messages never include a password, a secret or the contents of these files.
"""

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
from broker.errors import ConfigError, ResourceUnusable
from broker.security.tls import WatchedFiles
from broker.system.text_files import decode_text, expand_home
from broker.wire.access import PASSWORD_COST, PasswordHash, ScryptCost

SALT_BYTES: Final = 16
GENERATED_BYTES: Final = 18


def hash_password(
    password: bytes, salt: bytes = b"", cost: ScryptCost = PASSWORD_COST
) -> PasswordHash:
    """Hash a password with scrypt. If `salt` is empty, a random salt is generated."""
    salt = salt or secrets.token_bytes(SALT_BYTES)
    digest = hashlib.scrypt(
        password, salt=salt, n=cost.n, r=cost.r, p=cost.p, maxmem=2 * cost.memory_bytes, dklen=32
    )
    return PasswordHash(salt, digest, cost=cost)


def verify_password(password: bytes, kept: PasswordHash) -> bool:
    """Return whether a password matches a stored hash, using a constant-time comparison.

    A password read from a file may have trailing whitespace or be encoded in Windows-1252, so its
    normalized form is accepted too.
    """
    typed = _normalized(password)
    tries = (password,) if typed in (password, b"") else (password, typed)
    return any(
        compare_digest(hash_password(each, kept.salt, kept.cost).digest, kept.digest)
        for each in tries
    )


def _normalized(password: bytes) -> bytes:
    try:
        password.decode()
    except UnicodeDecodeError:
        with suppress(UnicodeDecodeError):
            password = password.decode("cp1252").encode()
    return password.rstrip()


def generate_password() -> str:
    """Return a new random password that is safe to use in a URL."""
    return secrets.token_urlsafe(GENERATED_BYTES)


USER: Final = "RAFTMQ_USER"
PASSWORD: Final = "RAFTMQ_PASSWORD"
PASSWORD_FILE: Final = "RAFTMQ_PASSWORD_FILE"
BYTES_MAX: Final = 1024
"""Maximum size of a password or secret. A longer one is a mistake, such as the wrong file."""


def user_from_environment() -> str:
    """Return the user name from the environment, or "" if none is set."""
    return os.environ.get(USER, "").rstrip("\r\n")


def password_from_environment() -> bytes:
    """Return the password from the environment, or b"" if none is set.

    Raise `ConfigError` if it cannot be read.
    """
    said, path = os.environ.get(PASSWORD, ""), os.environ.get(PASSWORD_FILE, "")
    if said and path:
        raise ConfigError(f"{PASSWORD} and {PASSWORD_FILE} are both set: remove one of them")
    return read_password(path, PASSWORD_FILE) if path else os.fsencode(said)


def read_password(path: str, setting: str) -> bytes:
    """Return the password in a file, without its line ending.

    Raise `ConfigError` if the file doesn't contain exactly one password.
    """
    place = f"{setting} {path}"
    return password_in(_read(path, place), place)


def password_in(text: str, place: str) -> bytes:
    """Return the password in a one-line string. `place` names its source in error messages."""
    return _secrets_in(text, place)[0]


def strip_trailing_blanks(text: str) -> str:
    """Strip trailing spaces and tabs from a new password.

    They are invisible in a file and users wouldn't type them. A login that includes them still
    succeeds.
    """
    return "\n".join(line.rstrip(" \t") for line in text.splitlines())


def _read(path: str, place: str) -> str:
    try:
        with open(expand_home(path), "rb") as file:
            data = file.read((BYTES_MAX + 2) * LINES_MAX * 4)
    except OSError as error:
        raise ResourceUnusable(f"{place} cannot be read ({error.strerror})") from error
    return decode_text(Path(path), data)


def _secrets_in(text: str, place: str, least: int = 1, most: int = 1) -> tuple[bytes, ...]:
    """Return the passwords or secrets in `text`, one per nonblank line.

    Raise `ConfigError` unless there are 1 to `most` lines, each of at least `least` characters.
    """
    wanted, one, size = "the password", "the password", ""
    if least > 1:
        wanted = f"a secret of at least {least} characters"
        one, size = "the current secret", "a secret of "
    lines = [line for line in text.splitlines() if line.strip()]
    if not lines:
        raise ResourceUnusable(f"{place} is empty: it must contain {wanted}")
    if len(lines) > most:
        advice = f": keep only {one}" if most == 1 else f"; the limit is {most}"
        raise ConfigError(f"{place} has {len(lines)} lines{advice}")
    if min(map(len, lines)) < least:
        raise ConfigError(
            f"{place} contains a secret that is too short: use at least {least} characters, for "
            "example the output of `openssl rand -base64 24`"
        )
    found = tuple(line.encode("utf-8", "surrogateescape") for line in lines)
    if max(map(len, found)) > BYTES_MAX:
        raise ConfigError(
            f"{place} contains {size}more than {BYTES_MAX} bytes: check that it is the right file"
        )
    return found


MIN_LENGTHS: Final = {"cluster_secret": 16, "admin_password": 8, "app_password": 8}
"""Minimum length of each secret, in characters."""
LINES_MAX: Final = 10

log = logging.getLogger("raftmq.node")


class Secret:
    """A secret setting of a node, given either directly or as a file that can be reloaded."""

    def __init__(self, config: Config, name: str) -> None:
        """Read the secret for the `Config` field `name`. Raise `ConfigError` if it is invalid."""
        self._name, self._value = name, getattr(config, name) if name in SECRETS else ""
        self._path: str = getattr(config, f"{name}_file")
        self._files = WatchedFiles(self._path)
        #: The secrets, or empty if unset. The node sends the first and accepts any of them.
        self.lines = self._read()

    def reload_if_changed(self) -> bool:
        """Reload the file if it has been replaced. Return whether the secrets changed."""
        before = self.lines
        kept = "cannot reload the secrets; keeping the previous ones: %s"
        self._files.reload_if_changed(self._load, lambda error: log.error(kept, error))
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
            return _secrets_in(strip_trailing_blanks(text), place, MIN_LENGTHS[self._name])
        # Whitespace around a cluster secret is never intended.
        text = "\n".join(map(str.strip, text.splitlines()))
        return _secrets_in(text, place, MIN_LENGTHS[self._name], LINES_MAX)


def cluster_secret_from_environment() -> bytes:
    """Return the cluster secret from the environment, or b"" if it is unset or unreadable."""
    said, path = (
        os.environ.get(variable(name), "") for name in ("cluster_secret", "cluster_secret_file")
    )
    with suppress(ConfigError):
        config = Config(cluster_secret=said, cluster_secret_file=path)
        return next(iter(Secret(config, "cluster_secret").lines), b"")
    return b""


def node_hosts_from_environment() -> frozenset[str]:
    """Return the host names of the cluster's nodes that are configured in the environment."""
    own = (os.environ.get(variable(name), "") for name in ("advertise_host", "http_host", "host"))
    found = {host.lower() for host in own if host}
    for name, parse in (("cluster_nodes", parse_cluster_nodes), ("join", parse_addresses)):
        with suppress(ConfigError):
            found |= {peer.host.lower() for peer in parse(os.environ.get(variable(name), ""))}
    return frozenset(found)


def check_secrets(config: Config) -> None:
    """Raise `ConfigError` if any secret in the settings is invalid."""
    for name in MIN_LENGTHS:
        Secret(config, name)


def admin_password(config: Config) -> bytes:
    """Return the initial password for a new cluster's admin user, or b"" if none is set."""
    return next(iter(Secret(config, "admin_password").lines), b"")
