"""Plans and writes an installation's files without overwriting an operator's edits.

A record has the hash of each file and setting that was installed. Anything else in its place is a
local edit. New hashes are recorded before the files are written, so that an interrupted
installation recognizes both the old and the new contents as its own.
"""

import io
import stat
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path

import msgspec
from dotenv.parser import Binding, parse_stream
from msgspec.structs import replace

from broker.errors import ConfigError
from broker.installation.atomic_files import PRIVATE, PUBLIC, write_file
from broker.installation.layout import PRIVATE_FILES, RECORD
from broker.system.text_files import decode_text, read_limited


class InstallRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What has been installed on a machine."""

    cluster: str
    node: str
    revision: int = 0  #: of the cluster file
    may_found: bool = False
    was_ready: bool = False
    address: str = ""
    certificate_days: int | None = None
    restore_id: str = ""
    is_restored: bool = False  #: that restore has finished
    context: str = ""  #: the URL that was saved for root's commands
    is_enabled: bool = False  #: the units were enabled, so disabling one is a local edit
    written: dict[str, str] = {}  #: hashes, by path or variable
    pending: dict[str, list[str]] = {}  #: hashes that interrupted installations may have written


def read_record(root: Path) -> InstallRecord | None:
    """Return the machine's record, if it has one. Raise `ConfigError` if it is damaged."""
    try:
        text = decode_text(root / RECORD, read_limited(root / RECORD))
        return msgspec.json.decode(text, type=InstallRecord)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        raise ConfigError(f"{root / RECORD} is damaged ({error}): delete it") from error


class Changes:
    """The files to write below `root`. Nothing is written before `apply`."""

    def __init__(self, root: Path, record: InstallRecord) -> None:
        self.root, self.record = root, record
        self.files: dict[str, str] = {}  #: new contents, by path
        self.new_lines: dict[str, str] = {}  #: the changed part of each settings file
        self.kept: dict[str, str] = {}  #: edited paths, and edited variables with their due values
        self._hashes: dict[str, str] = {}

    def read(self, name: str) -> str | None:
        """Return what a file contains once the changes are applied, or None if it is missing."""
        path = self.root / name
        if name in self.files or not path.exists():
            return self.files.get(name)
        return decode_text(path, read_limited(path))

    def read_settings(self, name: str) -> dict[str, str]:
        """Return the variables that a settings file has once the changes are applied."""
        return {line.key: line.value or "" for line in self._lines(name) if line.key}

    def is_edited(self, name: str) -> bool:
        """Return whether a file exists, with other contents than were installed."""
        path = self.root / name
        return path.exists() and not self._is_installed(name, read_limited(path))

    def put_file(self, name: str, text: str, *, replaces: bool | None = None) -> None:
        """Plan a file. By default, an existing one is replaced unless it was edited."""
        path = self.root / name
        if not path.exists() or read_limited(path) != text.encode():
            if path.exists() and (self.is_edited(name) if replaces is None else not replaces):
                self.kept[f"/{name}"] = ""
                return
            self.files[name] = text
        self._hashes[name] = _hash(text.encode())

    def put_settings(self, name: str, settings: Mapping[str, str]) -> None:
        """Plan the lines of a settings file, and leave its other lines as they are."""
        found, updates = self.read_settings(name), {}
        is_missing = not (self.root / name).exists()
        for key, value in settings.items():
            current = found.get(key, "")
            is_new = key not in found and (is_missing or key not in self.record.written)
            if current != value:
                if not (is_new or self._is_installed(key, _encode(current))):
                    self.kept[key] = value
                    continue
                updates[key] = f"{key}={value}\n" if value else ""
            self._hashes[key] = _hash(value.encode())
        if updates:
            self.new_lines[name] = self.new_lines.get(name, "") + "".join(updates.values())
            text = "".join(_updated_line(line, updates) for line in self._lines(name))
            text += "\n" if text and not text.endswith("\n") else ""
            self.files[name] = text + "".join(updates[key] for key in updates if key not in found)

    def mode(self, name: str) -> int:
        """Return a file's permissions. A replaced file keeps them, unless they expose a secret."""
        path, is_private = self.root / name, name in PRIVATE_FILES
        if not path.exists():
            return PRIVATE if is_private else PUBLIC
        return stat.S_IMODE(path.stat().st_mode) & ~(stat.S_IRWXO if is_private else 0)

    def apply(self) -> None:
        """Write the files. Raise `OSError` on failure, after which they can be planned again."""
        record = self.record
        if self.files:
            new = {key: [*record.pending.get(key, ()), hash] for key, hash in self._hashes.items()}
            self.save_record(replace(record, pending=record.pending | new))
        for name, text in self.files.items():
            self._write(name, _encode(text), self.mode(name))
        self.save_record(replace(record, written=record.written | self._hashes, pending={}))

    def save_record(self, record: InstallRecord) -> None:
        self.record = record
        if record != read_record(self.root):
            self._write(RECORD, msgspec.json.format(msgspec.json.encode(record)) + b"\n", PRIVATE)

    def _is_installed(self, key: str, data: bytes) -> bool:
        return _hash(data) in (self.record.written.get(key), *self.record.pending.get(key, ()))

    def _lines(self, name: str) -> list[Binding]:
        return list(parse_stream(io.StringIO(self.read(name) or "", newline="")))

    def _write(self, name: str, data: bytes, mode: int) -> None:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        write_file(self.root / name, data, mode)


def _updated_line(line: Binding, updates: Mapping[str, str]) -> str:
    text = line.original.string  # it includes the blank lines before it
    return text.removesuffix(text.lstrip()) + updates.get(line.key or "", text.lstrip())


def _encode(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def _hash(data: bytes) -> str:
    return sha256(data).hexdigest()
