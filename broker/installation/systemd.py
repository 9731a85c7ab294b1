"""Checks that this machine can run the service, and controls its units."""

import os
import re
import shlex
import shutil
import stat
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final
lazy import fcntl

from broker.errors import ConfigError, RaftMQError
from broker.installation import layout
from broker.installation.atomic_files import is_root

COMMAND_S: Final = 120.0
NOBODY: Final = 65534
HIDDEN: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")
"""Directories that the units' sandbox hides."""
PREPARE: Final = (
    ("systemd-sysusers", f"/{layout.SYSUSERS}"),
    ("systemd-tmpfiles", "--create", f"/{layout.TMPFILES}"),
    ("systemctl", "daemon-reload"),
)
"""Idempotent commands that put the written files into effect."""
_OTHER_PYTHON: Final = (
    "create the environment again with a Python from the system's packages, or with one in "
    "/opt/python; see `raftmq manual cluster#install-three-nodes`"
)
_REINSTALL: Final = "install RaftMQ in /opt/raftmq; see `raftmq manual cluster#install-three-nodes`"


class InstallationFailed(RaftMQError):
    """A step failed after files were written. The installation can be run again."""


def check_system() -> None:
    """Raise `ConfigError` without root or systemd."""
    instead = "To only see or write the files, use --dry-run or --root DIR"
    if not is_root():
        # sudo has its own search path, which lacks /usr/local/bin on RHEL.
        command = f"sudo {shlex.quote(str(_own_program().absolute()))} ..."
        raise ConfigError(f"installing a service requires root: run `{command}`. {instead}")
    if not os.path.isdir("/run/systemd/system"):
        raise ConfigError(
            "this machine does not run systemd; for containers, see `raftmq manual kubernetes`. "
            f"{instead}"
        )
    for program, *_ in PREPARE:
        if not shutil.which(program):
            raise ConfigError(f"{program}, a part of systemd, is not on the path")


def _own_program() -> Path:
    own = Path(sys.argv[0])
    return own if own.name == "raftmq" else Path(sysconfig.get_path("scripts"), "raftmq")


def find_program(root: Path) -> str:
    """Return the path of the `raftmq` command for the units below `root`."""
    own, usual = _own_program(), root / layout.PROGRAM.lstrip("/")
    if usual.exists() and (root != Path("/") or usual.resolve() == own.resolve()):
        return layout.PROGRAM
    if not re.fullmatch(r"[\w/.+@-]+", program := str(own.resolve())):
        raise ConfigError(f"{program!r} has characters that a unit would interpret: {_REINSTALL}")
    return program


def check_program(program: str) -> None:
    """Raise `ConfigError` unless the service can run the command, in its sandbox and as a user."""
    # An environment only links to its Python, which uv and pyenv put in a home directory.
    for what, paths, fix in (
        ("RaftMQ", (program, __file__), _REINSTALL),
        ("the environment's Python", (sys.executable, sys.base_prefix), _OTHER_PYTHON),
    ):
        for path in (Path(each).resolve() for each in paths):
            for hidden in filter(path.is_relative_to, HIDDEN):
                raise ConfigError(
                    f"the service cannot read {what} at {path}, because its sandbox hides "
                    f"{hidden}: {fix}"
                )
    try:
        subprocess.run(
            [program, "--version"],
            user=NOBODY,
            group=NOBODY,
            extra_groups=(),
            cwd="/",
            env={},
            capture_output=True,
            check=True,
            timeout=COMMAND_S,
        )
    except (OSError, subprocess.SubprocessError) as error:
        python = Path(sys.base_prefix).resolve()
        for each in (*python.parents, python):
            if not each.stat().st_mode & stat.S_IXOTH:
                raise ConfigError(
                    f"only root can read the environment's Python at {python}, because of the "
                    f"permissions of {each}: correct them, or {_OTHER_PYTHON}"
                ) from error
        raise ConfigError(
            f"only root can run {program}: run `chmod -R a+rX {sys.prefix}`, or {_REINSTALL}"
        ) from error


@contextmanager
def installation_lock() -> Iterator[None]:
    """Exclude other installations, with a lock that creates no file and ends with the process."""
    directory = os.open("/etc/systemd", os.O_RDONLY)
    try:
        try:
            fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise ConfigError("another `raftmq install` is running on this machine") from error
        yield
    finally:
        os.close(directory)


def run(*command: str) -> str:
    """Run a command and return its output. Raise `InstallationFailed`."""
    try:
        done = subprocess.run(
            command, capture_output=True, errors="replace", timeout=COMMAND_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise InstallationFailed(str(error)) from error
    if done.returncode:
        raise InstallationFailed(f"`{' '.join(command)}` failed: {done.stderr.strip()}")
    return done.stdout.strip()


def _state(unit: str) -> str:
    return run("systemctl", "show", "--property=ActiveState", "--value", unit)


def is_active(unit: str = layout.SERVICE) -> bool:
    return _state(unit) == "active"


def remove(unit: str) -> None:
    """Stop and disable a unit, so that systemd forgets it once its file is deleted."""
    run("systemctl", "disable", "--now", unit)
    if _state(unit) == "failed":  # as an interrupted backup is
        run("systemctl", "reset-failed", unit)


def recent_log() -> str:
    """Return the node's last log lines."""
    return run("journalctl", "--unit", layout.SERVICE, "--lines=8", "--output=cat", "--quiet")
