"""Reads `.env` files and detects lines that are probably mistakes.

The file is often shared with a whole project, so only the RaftMQ lines must be valid. A line that
resembles a setting but is not one is reported as an `IgnoredSetting`, with its location but not
its value.
"""

import io
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from dotenv.parser import Binding, parse_stream
from dotenv.variables import Atom, Literal, Variable, parse_variables

from broker.errors import ConfigError, ResourceUnusable
from broker.system.text_files import decode_text, read_limited

PREFIX = "RAFTMQ_"
COPY_COMMAND = "RAFTMQ_BACKUP_COPY_COMMAND"
_OURS = re.compile(r"(?<![A-Z0-9_])RAFT_?MQ[_-]?[A-Z0-9][A-Z0-9_-]*", re.IGNORECASE)
_LINE_OF_OURS = re.compile(r"^[^\S\n]*(?:export\s+)?(RAFTMQ_\w+)[^\S\n]*=", re.MULTILINE)
NO_SETTING = "is not a setting and is ignored"
_NO_EQUALS = "is ignored; write it as NAME=value"
_BAD_QUOTES = "is ignored; write it as NAME=command, without quotes around the command"
_IN_SINGLE_QUOTES = re.compile(r"[^=]*(?:PASSWORD|SECRET)[^\S\r\n]*=[^\S\r\n]*'")
_TYPOGRAPHIC = re.compile("[\u2018-\u201e\xab].*[\u2018-\u201e\xbb]", re.DOTALL)
_PART_OF_VALUE = "has typographic quotes, which become part of its value; use straight ones"
_COMMENTS = (";", "//", "--", "REM ", "rem ")


@dataclass(frozen=True, slots=True)
class IgnoredSetting:
    """A line or variable that looks like a setting but has no effect."""

    name: str  #: name of the apparent setting; "" if the line is not meant for RaftMQ
    where: str  #: file and line
    why: str  #: the problem and its remedy


@dataclass(slots=True)
class EnvFile:
    """The RAFTMQ_ settings in a file, with the location of each."""

    values: dict[str, str] = field(default_factory=dict)
    places: dict[str, str] = field(default_factory=dict)
    misread: list[IgnoredSetting] = field(default_factory=list)
    others: dict[str, str] = field(default_factory=dict)  #: variables without the prefix


def read_env_file(path: Path, environment: Mapping[str, str]) -> EnvFile:
    """Read the settings in a file, expanding ${NAME} from `environment` or earlier lines.

    Raises:
        ConfigError: If the file or the value of a setting cannot be read.
    """
    try:
        data = read_limited(path)
    except OSError as error:
        raise ResourceUnusable(
            f"cannot read {path} ({error.strerror}): make it readable, or set RAFTMQ_ENV_FILE= "
            "(empty) to start without it"
        ) from error
    text = decode_text(path, data)
    found = EnvFile()
    scope: dict[str, str | None] = dict(environment)
    for binding in parse_stream(io.StringIO(text, newline="")):
        where = f"{path} line {_line_of(binding)}"
        if binding.error or (binding.key is not None and not binding.key.startswith(PREFIX)):
            found.misread += _ignored_settings(binding, where)
        elif binding.key is not None and binding.value is None:
            found.misread.append(IgnoredSetting(binding.key, where, _NO_EQUALS))
        elif binding.key is not None:
            found.values[binding.key] = _value(binding, where, scope)
            found.places[binding.key] = where
            if _TYPOGRAPHIC.fullmatch(found.values[binding.key]):
                found.misread.append(IgnoredSetting(binding.key, where, _PART_OF_VALUE))
        if binding.key is not None and binding.value is not None:
            scope[binding.key] = value = "".join(atom.resolve(scope) for atom in _atoms(binding))
            if not _OURS.match(binding.key):
                found.others[binding.key] = value
    return found


def _atoms(binding: Binding) -> list[Atom]:
    """Split a value into literals and variable references.

    In a single-quoted secret, ${NAME} is literal, as in shells and Docker Compose. In a shell
    command, it is left to the shell. In all other settings it is expanded.
    """
    value = binding.value or ""
    if binding.key == COPY_COMMAND or _IN_SINGLE_QUOTES.match(binding.original.string):
        return [Literal(value)]
    return list(parse_variables(value))


def _value(binding: Binding, where: str, scope: Mapping[str, str | None]) -> str:
    assert binding.key is not None
    assert binding.value is not None
    atoms = _atoms(binding)
    for atom in atoms:
        if isinstance(atom, Variable) and atom.default is None and atom.name not in scope:
            raise ConfigError(
                f"{where}: {binding.key} uses ${{{atom.name}}}, which is not set: set it, or "
                f"write ${{{atom.name}:-}} for an empty value"
            )
    value = "".join(atom.resolve(scope) for atom in atoms)
    if not all(sign.isspace() or (sign.isprintable() and sign != "\ufffd") for sign in value):
        raise ConfigError(
            f"{where}: the value of {binding.key} has unreadable characters: type the value "
            "again, and save the file in UTF-8"
        )
    return value


def _ignored_settings(binding: Binding, where: str) -> list[IgnoredSetting]:
    """Return the warnings for a line that cannot be parsed or sets no RAFTMQ_ variable."""
    text = binding.original.string.strip()
    if text.startswith(_COMMENTS):
        return []
    name = _OURS.search(text.partition("=")[0])
    if name is not None and name[0] == COPY_COMMAND:
        return [IgnoredSetting(name[0], where, _BAD_QUOTES)]
    if name is not None:
        sets = not binding.error and binding.value is not None
        return [IgnoredSetting(name[0], where, NO_SETTING if sets else _NO_EQUALS)]
    # An unclosed quote swallows the following lines into the value.
    swallowed = [
        IgnoredSetting(
            ours, where, "is ignored because it is inside a quote that starts on this line"
        )
        for ours in _LINE_OF_OURS.findall(text)
    ]
    if binding.error and not swallowed:
        return [IgnoredSetting("", where, "is ignored because it is not of the form NAME=value")]
    return swallowed


def _line_of(binding: Binding) -> int:
    """Return the line number at which a setting starts, skipping leading blank lines."""
    text = binding.original.string
    before = text[: len(text) - len(text.lstrip())]
    return binding.original.line + len(re.findall(r"\r\n|\n|\r", before))
