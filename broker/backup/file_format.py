"""The file of a backup: what `raftmq backup` writes, and how it is read and verified.

    "raftmq backup\\n" | record | record | ...       record: length u32 | CRC-32 u32 | msgpack

    BackupHeader                                    which cluster, and by which version
    CheckpointPart, BodiesPart, EntriesPart ...     of all shards: see broker/cluster/backup.py
    BackupEnd                                       up to where each shard counts, and a hash of all

Numbers are little-endian. A file is written under another name, and gets its own when all of it is
on disk and verified. So a file with the right name is a whole backup.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from glob import escape
from hashlib import blake2b
from pathlib import Path
from struct import Struct
from types import TracebackType
from typing import Any, BinaryIO, Final, NamedTuple, TypeVar
from zlib import crc32

import msgspec

from broker.cluster.backup import BodiesPart, CheckpointPart, EntriesPart
from broker.errors import ConfigError, RaftMQError
from raftlog.store.disk_sync import sync_directory, sync_file

MAGIC: Final = b"raftmq backup\n"
FORMAT: Final = 1
_HEAD: Final = Struct("<II")
DIGEST_BYTES: Final = 16
MODE: Final = 0o600
"""The file has passwords' hashes and everybody's messages."""

T = TypeVar("T")
Part = TypeVar("Part", CheckpointPart, BodiesPart, EntriesPart)


class BackupBroken(RaftMQError):
    """This is not a whole backup; the text says why."""


class BackupHeader(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """The first record. `format` stays its first field in all versions."""

    format: int
    cluster: str  #: its name
    shards: int
    version: str  #: of the node that was asked first
    began_ms: int  #: Unix time
    losses: str = ""  #: what may be missing, if the file was made of the disks that were left


class ShardEnd(msgspec.Struct, frozen=True, array_like=True):
    """Up to where a shard counts."""

    shard: int
    checkpoint: int  #: index of its state; 0: the log has all from its first entry on
    settled: int
    """Transfers that arrived after this entry are sent again: perhaps the file does not have the
    arrival."""
    least: int  #: entries up to this one count in any case, later ones by their time


class BackupEnd(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """The last record."""

    until_ms: int  #: entries from this time on do not count
    shards: list[ShardEnd]
    digest: bytes = b""  #: of all bytes before this record


class NewBackup:
    """A file that is being written. It has its name only after `finish`."""

    def __init__(self, path: Path, header: BackupHeader) -> None:
        """Raise `OSError`, or `ConfigError` if there is another kind of file."""
        if path.exists() and not _begins_like_one(path):
            raise ConfigError(f"{path} exists and is no backup: choose another name")
        self.path = path
        _remove_abandoned(path)
        self.partial = path.with_name(f".{path.name}.{os.getpid()}.part")
        file = os.open(self.partial, os.O_CREAT | os.O_EXCL | os.O_WRONLY, MODE)
        _lock(file)
        self._file = os.fdopen(file, "wb")
        self._digest = blake2b(digest_size=DIGEST_BYTES)
        self.size = 0
        self._write(MAGIC)
        self.add(header)

    def __enter__(self) -> NewBackup:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Remove the file, unless it is finished."""
        with suppress(OSError):  # a full disk refuses here again what it has refused before
            self._file.close()
        self.partial.unlink(missing_ok=True)

    def add(self, record: Any) -> None:
        """Add a record, or a part as it has come. Raise `OSError`."""
        data = msgspec.msgpack.encode(record)
        self._write(_HEAD.pack(len(data), crc32(data)))
        self._write(data)

    def finish(self, end: BackupEnd, verify: Callable[[Path], T]) -> T:
        """Write the end, verify the file, and give it its name. Raise `OSError`.

        Return what `verify` has found.
        """
        self.add(msgspec.structs.replace(end, digest=self._digest.digest()))
        self._file.flush()
        sync_file(self._file.fileno())
        self._file.close()
        found = verify(self.partial)
        self.partial.replace(self.path)
        sync_directory(self.path.absolute().parent)
        return found

    def _write(self, data: bytes) -> None:
        self._file.write(data)
        self._digest.update(data)
        self.size += len(data)


def _remove_abandoned(path: Path) -> None:
    """Remove what earlier commands have left that were killed while they wrote this file."""
    for partial in path.parent.glob(f".{escape(path.name)}.*.part"):
        with suppress(OSError):
            file = os.open(partial, os.O_RDWR)
            try:
                if _lock(file):
                    partial.unlink()
            finally:
                os.close(file)


def _lock(file: int) -> bool:
    """Show that a process writes this file. Return False if another one does, or may do."""
    try:
        import fcntl
    except ImportError:  # on Windows
        return False
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def _begins_like_one(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(len(MAGIC)) == MAGIC


class _PartHead(msgspec.Struct, frozen=True, array_like=True):
    """The first fields of a part, which is all that is read of it at first."""

    tag: int
    shard: int


class _Extent(NamedTuple):
    """Where a part is in the file."""

    offset: int
    length: int


_header = msgspec.msgpack.Decoder(BackupHeader)
_end = msgspec.msgpack.Decoder(BackupEnd)
_record = msgspec.msgpack.Decoder(_PartHead)
_HEADER_TAG, _END_TAG = 8, 9


class Backup:
    """A whole backup: all of its bytes are those that were written."""

    def __init__(self, path: Path) -> None:
        """Read the file once. Raise `BackupBroken`, or `OSError`."""
        self._file: BinaryIO = path.open("rb")
        self._parts: dict[tuple[int, int], list[_Extent]] = {}
        self.size = 0
        try:
            self.header, self.end = self._read()
        except BaseException:
            self._file.close()
            raise

    def __enter__(self) -> Backup:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._file.close()

    def parts(self, kind: type[Part], shard: int) -> Iterator[Part]:
        """Yield the parts of one kind, in the order in which they came."""
        decoder = msgspec.msgpack.Decoder(kind)
        for offset, length in self._parts.get((kind.__struct_config__.tag, shard), ()):  # type: ignore[arg-type]
            self._file.seek(offset)
            yield decoder.decode(self._file.read(length))

    def _read(self) -> tuple[BackupHeader, BackupEnd]:
        if self._file.read(len(MAGIC)) != MAGIC:
            raise BackupBroken("this is not a backup of RaftMQ")
        digest, self.size = blake2b(MAGIC, digest_size=DIGEST_BYTES), len(MAGIC)
        header: BackupHeader | None = None
        while True:
            before = digest.digest()
            data = self._next(digest)
            try:
                if header is None:
                    header = _opened(data)
                    continue
                record = _record.decode(data)
                if record.tag != _END_TAG:
                    place = _Extent(self.size - len(data), len(data))
                    self._parts.setdefault((record.tag, record.shard), []).append(place)
                    continue
                end = _end.decode(data)
            except msgspec.DecodeError as error:
                raise BackupBroken(f"a record before byte {self.size} is none: {error}") from error
            if end.digest != before or self._file.read(1):
                raise BackupBroken("its parts are not those that were written, or not all of them")
            return header, end

    def _next(self, digest: Any) -> bytes:
        head = self._file.read(_HEAD.size)
        length, sum = _HEAD.unpack(head) if len(head) == _HEAD.size else (0, 0)
        data = self._file.read(length)
        if not length or len(data) < length:
            raise BackupBroken(f"it ends after {self.size} bytes, in the middle")
        if crc32(data) != sum:
            raise BackupBroken(f"the record at byte {self.size} is damaged")
        digest.update(head)
        digest.update(data)
        self.size += len(head) + length
        return data


def _opened(data: bytes) -> BackupHeader:
    head = msgspec.msgpack.decode(data)
    if head[0] == _HEADER_TAG and head[1] > FORMAT:
        raise BackupBroken(
            f"it has format {head[1]}, and this version knows {FORMAT}: use the version of RaftMQ "
            "that made it, or a later one"
        )
    return _header.decode(data)
