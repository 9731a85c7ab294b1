"""Runs the command that copies a backup elsewhere, whose text may contain credentials."""

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from broker.cli.settings.env_file import COPY_COMMAND

_SHELL: Final = "/bin/sh"
_SCRIPT: Final = f'eval "unset {COPY_COMMAND}; ${COPY_COMMAND}"'
"""Reads the command from the environment, because all users can see a process's arguments."""
_SNAPS: Final = ("/snap/bin", "/var/lib/snapd/snap/bin")
_STATUS: Final = Path("/proc/self/status")


def copy_backup(file: Path, command: str, variables: Mapping[str, str], timeout_s: float) -> None:
    """Run `command` with additional environment variables. Raise `ClickException` if it fails."""
    own = {"BACKUP_FILE": str(file.absolute()), COPY_COMMAND: command}
    try:
        fault = _run(command, {**os.environ, **variables, **own}, timeout_s)
    except subprocess.TimeoutExpired:
        fault = f"was stopped after {timeout_s:g} s (see --copy-timeout)"
    except OSError as error:
        fault = f"could not be started: {error.strerror}"
    if fault:
        raise click.ClickException(f"{file} is complete, but the copy command {fault}")


def _shell_with_pipefail() -> list[str] | None:
    """Return the arguments for a shell in which a pipeline fails if any of its commands does."""
    for shell in filter(None, (_SHELL, shutil.which("bash"))):
        words = [shell, "-o", "pipefail"]
        if not subprocess.run([*words, "-c", ":"], capture_output=True, check=False).returncode:
            return words
    return None


def _run(command: str, environment: Mapping[str, str], timeout_s: float) -> str:
    if os.name == "nt":
        code = subprocess.call(command, shell=True, env=environment, timeout=timeout_s)
        return f"exited with {code}" if code else ""
    words = _shell_with_pipefail()
    if not words and "|" in command.replace("||", ""):
        return f"has a pipe, in which {_SHELL} cannot detect a failure: install bash"
    words = words or [_SHELL]
    # Checked separately, because bash prints the whole line with a syntax error.
    text = os.fsencode(command)
    if subprocess.run([*words, "-n"], input=text, capture_output=True, check=False).returncode:
        return "is not valid shell syntax: check its quotes"
    with subprocess.Popen(
        [*words, "-ec", _SCRIPT], env=environment, stdin=subprocess.DEVNULL, start_new_session=True
    ) as shell:
        try:
            code = shell.wait(timeout_s)
        except BaseException:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            raise
    if code and (snap := _blocked_snap(command, environment.get("PATH", os.defpath))):
        return (
            f"exited with {code}. {snap} is a snap, and snaps cannot start in a sandbox such as "
            "the backup service's: install that program from another kind of package"
        )
    return f"exited with {code}" if code else ""


def _blocked_snap(command: str, search_path: str) -> str:
    """Return the path of a snap in `command`, if this process cannot give it its privileges."""
    with suppress(OSError):
        if b"NoNewPrivs:\t1" in _STATUS.read_bytes():
            for word in re.findall(r"[\w/.+-]+", command):
                found = shutil.which(word, path=os.pathsep.join((search_path, *_SNAPS)))
                if found and Path(found).resolve().name == "snap":  # snapd's launcher
                    return str(found)
    return ""
