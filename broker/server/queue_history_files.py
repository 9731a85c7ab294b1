"""Saves a node's copy of the queue history in the data directory, from a background thread.

Closed slices are appended to files named RESOLUTION-START, both in milliseconds. Each record has a
length and a CRC-32. A restart or a failed write starts a new file, so a torn record is always last.

The history is expendable: files are not fsynced, a damaged record ends its file, and a failed write
is only logged and tried again with the next slice.
"""

import logging
import os
import re
import shutil
import threading
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from struct import Struct
from typing import Final

import msgspec

from broker.services.queues.history.tiers import HistorySlice, HistoryTiers, Tier
from broker.system.background import daemon_thread
from broker.wire.queue_history import KEPT_MS
from raftlog.store.environment import FILE_MODE
from raftlog.store.permissions import DIRECTORY_MODE

FOLDER: Final = "queue-history"
FILES_PER_TIER: Final = 6
"""Number of files that a resolution's period is split into, so that expired data can be deleted."""
IDLE_SLICES_MAX: Final = 30
"""Number of slices without any messages or traffic that are written together (5 minutes)."""
LAST_SAVE_S: Final = 1.0
"""How long a stopping node waits for the history to be saved."""

_HEADER: Final = Struct("<II")
_NAME: Final = re.compile(r"(\d+)-(\d+)", re.ASCII)
_decode = msgspec.msgpack.Decoder(HistorySlice).decode

log = logging.getLogger("raftmq.node")


class QueueHistoryFiles:
    """Loads the queue history at startup, and saves new slices."""

    def __init__(
        self, data_dir: Path, history: HistoryTiers, has_space: Callable[[], bool]
    ) -> None:
        """Prepare to use `data_dir`. Nothing is written while `has_space` returns false."""
        self._folder, self._history, self._has_space = data_dir / FOLDER, history, has_space
        self._saved: dict[int, set[int]] = {step_ms: set() for step_ms in KEPT_MS}
        self._file_starts: dict[int, int] = {}  #: the file to append to, by resolution
        self._is_failing = self._is_closing = self._may_write = False
        self._due = threading.Event()
        self._thread = daemon_thread(self._run, "raftmq-history")

    def load(self, now_ms: int) -> None:
        """Restore the history, except for slices that a skewed clock has put in the future."""
        found: dict[int, dict[int, HistorySlice]] = {step_ms: {} for step_ms in KEPT_MS}
        try:
            for step_ms, _, path in self._files():
                for each in _read_slices(path):
                    if each.start_ms <= now_ms and len(each.tables) == self._history.shards:
                        found[step_ms][each.start_ms] = each
        except OSError as error:
            log.warning("cannot read the queue history, so its charts have a gap: %s", error)
        self._saved = {step_ms: set(slices) for step_ms, slices in found.items()}
        self._history.restore(
            {step_ms: [slices[at] for at in sorted(slices)] for step_ms, slices in found.items()}
        )

    def request_save(self) -> None:
        """Have the thread save the new slices. This never waits for the disk."""
        self._may_write = self._has_space()
        if self._thread.ident is None:
            self._thread.start()
        self._due.set()

    def close(self) -> None:
        """Save the remaining slices, unless that takes longer than `LAST_SAVE_S`."""
        self._is_closing = True
        self.request_save()
        self._thread.join(LAST_SAVE_S)

    def _run(self) -> None:
        is_last = False
        while not is_last:
            self._due.wait()
            self._due.clear()
            is_last = self._is_closing
            self.save(may_write=self._may_write, is_last=is_last)

    def save(self, *, may_write: bool = True, is_last: bool = False) -> None:
        """Delete the expired files and append the unsaved slices, in the calling thread."""
        try:
            for tier in self._history.tiers:
                self._save_tier(tier, may_write=may_write, is_last=is_last)
        except OSError as error:
            self._file_starts.clear()
            if not self._is_failing:
                log.warning("cannot save the queue history, so a restart may lose it: %s", error)
            self._is_failing = True

    def _save_tier(self, tier: Tier, *, may_write: bool, is_last: bool) -> None:
        step_ms, closed = tier.step_ms, tier.closed
        saved = self._saved[step_ms]
        saved &= {each.start_ms for each in closed}
        unsaved = [each for each in closed if each.start_ms not in saved]
        is_idle = not any(table.rows for each in unsaved for table in each.tables)
        may_wait = tier is self._history.tiers[0] and is_idle and not is_last
        if not unsaved or (may_wait and len(unsaved) < IDLE_SLICES_MAX):
            return
        file_ms = KEPT_MS[step_ms] // FILES_PER_TIER
        for of_step_ms, start_ms, path in self._files():
            if of_step_ms == step_ms and start_ms + file_ms <= closed[0].start_ms:
                path.unlink()
        if not may_write:
            return
        self._folder.mkdir(DIRECTORY_MODE, exist_ok=True)
        for each in unsaved:
            start_ms = self._file_starts.get(step_ms, -file_ms)
            is_new = not start_ms <= each.start_ms < start_ms + file_ms
            if is_new:
                start_ms = self._file_starts[step_ms] = each.start_ms
            data = msgspec.msgpack.encode(each)
            path = self._folder / f"{step_ms}-{start_ms}"
            with open(path, "wb" if is_new else "ab", opener=_open) as file:
                file.write(_HEADER.pack(len(data), zlib.crc32(data)) + data)
            saved.add(each.start_ms)
        self._is_failing = False

    def _files(self) -> list[tuple[int, int, Path]]:
        """Return the resolution, start time and path of each file."""
        names = os.listdir(self._folder) if self._folder.exists() else []
        matches = filter(None, map(_NAME.fullmatch, names))
        files = ((int(each[1]), int(each[2]), self._folder / each[0]) for each in matches)
        return sorted(each for each in files if each[0] in KEPT_MS)


def delete_queue_history(data_dir: Path) -> None:
    """Delete the history of a directory's earlier node, whose queue IDs a new cluster reuses."""
    shutil.rmtree(data_dir / FOLDER, ignore_errors=True)


def _read_slices(path: Path) -> Iterator[HistorySlice]:
    """Yield the slices in a file, up to the first damaged record."""
    data, offset = memoryview(path.read_bytes()), 0
    while offset + _HEADER.size <= len(data):
        length, checksum = _HEADER.unpack_from(data, offset)
        offset += _HEADER.size + length
        record = data[offset - length : offset]
        if zlib.crc32(record) != checksum:
            return
        try:
            yield _decode(record)
        except msgspec.DecodeError:
            return


def _open(path: str, flags: int) -> int:
    return os.open(path, flags, FILE_MODE)
