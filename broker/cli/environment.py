"""Loads settings from the environment and the `.env` file before a command runs.

`load_settings` leaves the valid settings in `os.environ` and prints a warning for each of the
others. This happens only for commands that read settings, so `--help` and `--version` always work.
"""

import os
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import click

from broker.cli.settings.env_file import (
    COPY_COMMAND,
    NO_SETTING,
    EnvFile,
    IgnoredSetting,
    read_env_file,
)
from broker.cli.settings.names import (
    JOINING,
    NON_OPTION_VARIABLES,
    PERMANENT_SETTINGS,
    PREFIX,
    is_injected_service_variable,
    names_of,
    nearest,
    variables_of,
)
from broker.cli.terminal import echo
from broker.config import SECRETS, option, variable
from broker.errors import ConfigError

ENV_FILE = ".env"
FILE_NAME = "RAFTMQ_ENV_FILE"
"""The variable that names an alternative to `.env`. If it is empty, no file is read."""
_NO_COMMAND = ("-h", "--help", "--help-all", "--version")
_LIKE_NODE = ("dev", "demo")
"""Commands that start nodes, and therefore read the same settings as `raftmq node`."""
DATA_FILE = "data.mdb"
"""The file that marks a data directory as initialized. The name is duplicated here, because
`raftlog.store.environment` is slow to import.
"""
_NODE_ONLY_VARIABLE = "RAFTMQ_SHARDS"
_SECRETS = {variable(name + end) for name in SECRETS for end in ("", "_file")}

_PERMANENT_NAMES = ("RAFTMQ_CLUSTER_NAME", "RAFTMQ_DATA_DIR")
_ODD_END = re.compile(r"""[\s"']\Z""")
"""Matches a trailing quote or whitespace, which `docker run --env-file` does not strip."""


@dataclass(slots=True)
class LoadedSettings:
    """The origin of each loaded setting, and the variables that were ignored."""

    places: dict[str, str] = field(default_factory=dict)  #: file and line, by variable
    #: ignored settings, each paired with the name that was probably intended, or with ""
    misread: list[tuple[IgnoredSetting, str]] = field(default_factory=list)
    #: variables that Kubernetes or Docker injected for a service
    of_services: list[str] = field(default_factory=list)
    #: variables without the prefix in the file that RAFTMQ_ENV_FILE names, for a copy command
    others: dict[str, str] = field(default_factory=dict)

    def check_permanent_settings(self, given: Mapping[str, object], data_dir: Path) -> None:
        """Raise `ConfigError` if the variable for a permanent setting appears to be misspelled.

        Only a new node is checked. It would otherwise start with the default value, which could
        never be changed.

        Args:
            given: The `Config` fields that are already set. These are not checked.
        """
        if os.path.exists(data_dir / DATA_FILE):  # unlike `Path.exists`, never raises
            return
        told = JOINING if given.get("join") else ()
        for misread, meant in self.misread:
            setting = meant.removeprefix(PREFIX).lower()
            if setting in PERMANENT_SETTINGS and setting not in given and setting not in told:
                raise ConfigError(
                    f"{misread.name} ({misread.where}) is not a setting. A new node would keep the "
                    f"default of {option(setting)} permanently: set {meant}, or remove this line"
                )


def warning_text(misread: IgnoredSetting, meant: str) -> str:
    """Format the warning for an ignored setting, without revealing its value."""
    advice = f": did you mean {meant}?" if meant and meant != misread.name else "."
    subject = f"{misread.where}: {misread.name}" if misread.name else misread.where
    return f"{subject} {misread.why}{advice}"


def load_settings(root: click.Group, words: Sequence[str]) -> LoadedSettings:
    """Load a command's valid settings into `os.environ`, and warn about the others.

    Args:
        words: The command-line arguments.

    Raises:
        ConfigError: If the file or one of its settings cannot be read.
    """
    reads = _variables_read_by(root, words)
    if not reads:
        return LoadedSettings()
    of_services = _without_services(reads)
    found = _load()
    backup_file = os.environ.get(FILE_NAME) if COPY_COMMAND in reads else None
    # Child processes inherit the settings, so they must not read the file again.
    os.environ[FILE_NAME] = ""
    settled = LoadedSettings(found.places, of_services=of_services)
    if backup_file:
        settled.others = found.others
        found.misread += [
            IgnoredSetting(name, backup_file, NO_SETTING)
            for name in found.others
            if nearest(name, reads).startswith(f"{PREFIX}BACKUP_")
        ]
    for one in found.misread + _unknown(names_of(root) | NON_OPTION_VARIABLES, found):
        meant = nearest(one.name, names_of(root))
        # Warn about likely misspellings of this command's settings. Other unknown names matter only
        # when starting a node, which reads all settings, and in the settings of a backup job.
        is_relevant = meant in reads if meant else not one.name or _NODE_ONLY_VARIABLE in reads
        if is_relevant or backup_file:
            settled.misread.append((one, meant))
            _warn(warning_text(one, meant))
    _drop_empty(reads, found)
    return settled


def _without_services(reads: Collection[str]) -> list[str]:
    """Remove and return the variables that Kubernetes or Docker injected for a service."""
    found = [
        (name, value)
        for name, value in os.environ.items()
        if name in reads and is_injected_service_variable(name, value)
    ]
    for name, _ in found:
        del os.environ[name]
    return [f"{name}={value}" for name, value in found]


def _drop_empty(reads: Mapping[str, click.Option], found: EnvFile) -> None:
    """Remove empty settings, and warn that their defaults apply.

    Raises:
        ConfigError: If a secret is empty, because that would leave the node unprotected.
    """
    for name, own in reads.items():
        if name in _PERMANENT_NAMES and (odd := _ODD_END.search(os.environ.get(name, ""))):
            where = found.places.get(name, "environment")
            what = "a quote" if odd[0] in "\"'" else "whitespace"
            _warn(f"{where}: {name} ends with {what}, which becomes part of the name")
        if os.environ.get(name) == "" and name in _SECRETS:
            where = found.places.get(name, "environment")
            raise ConfigError(f"{where}: {name} is empty: set a value or remove it")
        if os.environ.get(name) == "" and (own.default or name == "RAFTMQ_CLUSTER_NODES"):
            where = found.places.get(name, "environment")
            default = f" {own.default}" if own.default else ""
            _warn(f"{where}: {name} is empty, so the default{default} is used")
            del os.environ[name]


def _warn(text: str) -> None:
    echo(f"raftmq: {text}", err=True)


def load_env_file(path: Path) -> None:
    """Load a file's RAFTMQ_ settings into the environment, without overriding existing ones."""
    if os.path.isfile(path):
        _merge_into_environment(read_env_file(path, os.environ))


def _load() -> EnvFile:
    named = os.environ.get(FILE_NAME)
    path = Path(ENV_FILE if named is None else named)
    # Unlike `Path.is_file`, this does not raise in a directory that the user cannot access.
    if named == "" or (named is None and not os.path.isfile(path)):
        return EnvFile()
    found = read_env_file(path, os.environ)
    _merge_into_environment(found)
    return found


def _merge_into_environment(found: EnvFile) -> None:
    for name, value in found.values.items():
        if name in os.environ:
            found.places.pop(name)
        else:
            os.environ[name] = value


def _variables_read_by(root: click.Group, words: Sequence[str]) -> dict[str, click.Option]:
    """Return the options of the invoked command, keyed by their environment variables."""
    command: click.Command = root
    reads: dict[str, click.Option] = {}
    for word in words:
        if word in _NO_COMMAND:
            return {}
        if word == "--":
            break
        if isinstance(command, click.Group) and word in command.commands:
            command = command.commands[word]
            reads |= variables_of(root.commands["node"] if word in _LIKE_NODE else command)
    is_complete = not isinstance(command, click.Group) or command.invoke_without_command
    return reads if is_complete else {}


def _unknown(known: Collection[str], found: EnvFile) -> list[IgnoredSetting]:
    """Remove and return unknown RAFTMQ_ variables, so that child processes do not warn again."""
    unknown = [
        name
        for name, value in os.environ.items()
        if name.upper().startswith(PREFIX)
        and name not in known
        and not is_injected_service_variable(name, value)
    ]
    for name in unknown:
        del os.environ[name]
    return [
        IgnoredSetting(name, found.places.get(name, "environment"), NO_SETTING) for name in unknown
    ]
