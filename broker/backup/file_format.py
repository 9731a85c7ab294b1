"""The backup file format, with its writer and its verifying reader.

    "raftmq backup\\n" | record | record | ...       record: length u32 | CRC-32 u32 | msgpack

    BackupHeader                                    source cluster and RaftMQ version
    CheckpointPart, BodiesPart, EntriesPart ...     for all shards (see core/cluster/backup.py)
    BackupEnd                                       the cut-off for each shard, and a file digest

Integers are little-endian. A backup is written under a temporary name and renamed only after it has
been fsynced and verified, so a file with the final name is always complete.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from glob import escape
from hashlib import blake2b
from pathlib import Path
from struct import Struct
from types import TracebackType
from typing import Any, BinaryIO, Final, NamedTuple
from zlib import crc32

import msgspec

from broker.core.cluster.backup import BodiesPart, CheckpointPart, EntriesPart
from broker.errors import ConfigError, RaftMQError
from raftlog.store.disk_sync import sync_directory, sync_file

MAGIC: Final = b"raftmq backup\n"
FORMAT: Final = 1
_HEAD: Final = Struct("<II")
DIGEST_BYTES: Final = 16
MODE: Final = 0o600
"""Only the owner may read a backup, because it contains password hashes and all messages."""


class CorruptBackup(RaftMQError):
    """The file is not a complete, intact backup."""


class BackupHeader(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """The first record of a backup. `format` must remain its first field in all versions."""

    format: int
    cluster: str  #: cluster name
    shards: int
    version: str  #: RaftMQ version of the first node contacted
    began_ms: int  #: Unix time in milliseconds
    losses: str = ""  #: what may be missing, if the backup was made from surviving disks


class ShardEnd(msgspec.Struct, frozen=True, array_like=True):
    """The point up to which a shard is restored."""

    shard: int
    checkpoint: int  #: log index of the checkpoint; 0 if the log is complete from its first entry
    settled: int
    """Log index after which completed transfers to other shards are sent again on restore, because
    the backup may not include their arrival.
    """
    #: entries up to this index are always restored; later ones only if they precede `until_ms`
    least: int


class BackupEnd(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """The last record of a backup."""

    until_ms: int  #: entries from this time on are not restored
    shards: list[ShardEnd]
    digest: bytes = b""  #: hash of all bytes before this record


class BackupWriter:
    """A backup file that is being written. `finish` gives it its final name."""

    def __init__(self, path: Path, header: BackupHeader) -> None:
        """Create the temporary file and write the header.

        Raises:
            ConfigError: If `path` exists and is not a backup.
            OSError: If the file cannot be written.
        """
        if path.exists() and not _has_magic(path):
            raise ConfigError(f"{path} exists and is not a backup: choose another name")
        self.path = path
        remove_abandoned(path.parent, escape(path.name))
        self.partial = path.with_name(f".{path.name}.{os.getpid()}.part")
        file = os.open(self.partial, os.O_CREAT | os.O_EXCL | os.O_WRONLY, MODE)
        _lock(file)
        self._file = os.fdopen(file, "wb")
        self._digest = blake2b(digest_size=DIGEST_BYTES)
        self.size = 0
        self._write(MAGIC)
        self.add(header)

    def __enter__(self) -> BackupWriter:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Delete the temporary file if the backup was not finished."""
        with suppress(OSError):  # on a full disk, closing repeats the failed write
            self._file.close()
        self.partial.unlink(missing_ok=True)

    def add(self, record: Any) -> None:
        """Append a record or a fetched part. Raise `OSError` if the write fails."""
        data = msgspec.msgpack.encode(record)
        self._write(_HEAD.pack(len(data), crc32(data)))
        self._write(data)

    def finish[T](self, end: BackupEnd, verify: Callable[[Path], T]) -> T:
        """Write the last record, verify the file, and rename it to its final name.

        Return the result of `verify`. Raise `OSError` if a write fails.
        """
        self.add(msgspec.structs.replace(end, digest=self._digest.digest()))
        self._file.flush()
        sync_file(self._file.fileno())
        found = verify(self.partial)  # while it is locked, so that another run does not delete it
        self._file.close()
        self.partial.replace(self.path)
        sync_directory(self.path.absolute().parent)
        return found

    def _write(self, data: bytes) -> None:
        self._file.write(data)
        self._digest.update(data)
        self.size += len(data)


def remove_abandoned(directory: Path, pattern: str) -> None:
    """Delete the temporary files of killed processes, for backups whose names match a glob."""
    for partial in directory.glob(f".{pattern}.*.part"):
        with suppress(OSError):
            file = os.open(partial, os.O_RDWR)
            try:
                if _lock(file):
                    partial.unlink()
            finally:
                os.close(file)


def _lock(file: int) -> bool:
    """Lock a file to mark it as in use. Return False if another process may be writing it."""
    try:
        import fcntl
    except ImportError:  # on Windows
        return False
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def _has_magic(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(len(MAGIC)) == MAGIC


class _PartHead(msgspec.Struct, frozen=True, array_like=True):
    """The leading fields of a data record, which are enough to index it when the file is opened."""

    tag: int
    shard: int


class _Extent(NamedTuple):
    """The position of a part in the file."""

    offset: int
    length: int


_header = msgspec.msgpack.Decoder(BackupHeader)
_end = msgspec.msgpack.Decoder(BackupEnd)
_record = msgspec.msgpack.Decoder(_PartHead)
_HEADER_TAG, _END_TAG = 8, 9


class Backup:
    """An open backup file whose checksums have been verified."""

    def __init__(self, path: Path) -> None:
        """Read and check the whole file. Raise `CorruptBackup` or `OSError` on failure."""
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

    def parts[Part: (CheckpointPart, BodiesPart, EntriesPart)](
        self, kind: type[Part], shard: int
    ) -> Iterator[Part]:
        """Yield a shard's parts of one kind, in the order in which they were written."""
        decoder = msgspec.msgpack.Decoder(kind)
        for offset, length in self._parts.get((kind.__struct_config__.tag, shard), ()):  # type: ignore[arg-type]
            self._file.seek(offset)
            yield decoder.decode(self._file.read(length))

    def _read(self) -> tuple[BackupHeader, BackupEnd]:
        if self._file.read(len(MAGIC)) != MAGIC:
            raise CorruptBackup("this is not a RaftMQ backup")
        digest, self.size = blake2b(MAGIC, digest_size=DIGEST_BYTES), len(MAGIC)
        header: BackupHeader | None = None
        while True:
            before = digest.digest()
            data = self._next(digest)
            try:
                if header is None:
                    header = _decode_header(data)
                    continue
                record = _record.decode(data)
                if record.tag != _END_TAG:
                    place = _Extent(self.size - len(data), len(data))
                    self._parts.setdefault((record.tag, record.shard), []).append(place)
                    continue
                end = _end.decode(data)
            except msgspec.DecodeError as error:
                raise CorruptBackup(
                    f"a record before byte {self.size} is invalid: {error}"
                ) from error
            if end.digest != before or self._file.read(1):
                raise CorruptBackup(
                    "checksum mismatch: the file has been modified or is incomplete"
                )
            return header, end

    def _next(self, digest: Any) -> bytes:
        head = self._file.read(_HEAD.size)
        length, sum = _HEAD.unpack(head) if len(head) == _HEAD.size else (0, 0)
        data = self._file.read(length)
        if not length or len(data) < length:
            raise CorruptBackup(f"the file is truncated after {self.size} bytes")
        if crc32(data) != sum:
            raise CorruptBackup(f"the record at byte {self.size} is damaged")
        digest.update(head)
        digest.update(data)
        self.size += len(head) + length
        return data


def _decode_header(data: bytes) -> BackupHeader:
    head = msgspec.msgpack.decode(data)
    if head[0] == _HEADER_TAG and head[1] > FORMAT:
        raise CorruptBackup(
            f"the file has format {head[1]}, but this version supports only format {FORMAT}: use "
            "the version of RaftMQ that created it, or a later one"
        )
    return _header.decode(data)
