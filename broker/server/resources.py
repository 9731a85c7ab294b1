"""Measures a node's disk, data file and memory usage, and its CPU throttling.

Two emergency reserves let a node start and delete data even after it has run out of space: a
ballast file on the disk, and LMDB's map, which is larger than `store_bytes_max`.
"""

import logging
import math
import os
from collections import deque
from pathlib import Path
from typing import Final

from broker.config import Config
from broker.core.cluster.forecast import Forecast
from broker.server.allocator import release_free_memory
from broker.server.engine import Engine
from broker.server.pressure_updates import URGENT_RESERVES
from broker.system.process_limits import (
    memory_limit,
    own_memory,
    throttled_seconds,
    throttling_files,
)
from broker.text.formatting import bytes_text
from broker.wire.pressure import DISK, MEMORY, STORE, Gauge, Level, resource_text
from raftlog.store.capacity import FileUsage
from raftlog.store.store import LmdbStore

DISK_SHARE: Final = 10
"""The space that a node keeps free is at most 1/`DISK_SHARE` of the disk or the data file."""
MEMORY_SHARE: Final = 4
"""A node tries to keep 1/`MEMORY_SHARE` of its memory limit free."""
SLOW_CHECK_S: Final = 1.0
LIMIT_CHECK_S: Final = 30.0
"""Interval for rereading the memory limit, because a container can be resized."""
THROTTLED_S_MIN: Final = 0.005
REUSE_COMMITS: Final = 3
"""Number of commits after which LMDB can reuse a freed page."""
BALLAST_FILE: Final = "ballast"
BALLAST_SHARE: Final = 8
"""The ballast file takes 1/`BALLAST_SHARE` of the disk space that the node keeps free."""

log = logging.getLogger("raftmq.node")


def map_bytes(config: Config) -> int:
    return config.store_bytes_max + config.spare_bytes


def balance_ballast(config: Config) -> None:
    """Create the ballast file if there is enough space, or delete it if the disk is nearly full.

    The file holds no data. It only sets aside disk space for an emergency.
    """
    path = Path(config.data_dir) / BALLAST_FILE
    try:
        disk = os.statvfs(config.data_dir)
        reserve = _reserve(config, disk.f_blocks * disk.f_frsize)
        free = disk.f_bavail * disk.f_frsize
        if free < reserve / 4 or not reserve:
            path.unlink(missing_ok=True)
        elif free > 2 * reserve and not path.exists() and hasattr(os, "posix_fallocate"):
            with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                os.posix_fallocate(file.fileno(), 0, max(1, reserve // BALLAST_SHARE))
    except OSError as error:
        log.debug("cannot create or delete the ballast file %s: %s", path, error)


def _reserve(config: Config, capacity: int) -> int:
    return min(config.spare_bytes, capacity // DISK_SHARE)


class FreePages:
    """Estimates how much of the free space in the data file is usable.

    The file never shrinks, so after a backlog drains it has free pages even if the disk is full.
    However, a large value needs contiguous pages. If the file grows although it has had free pages
    for several commits, those pages are too fragmented, and only pages freed later are counted.
    """

    def __init__(self) -> None:
        self._recent: deque[FileUsage] = deque(maxlen=REUSE_COMMITS + 1)  #: of distinct commits
        self._fragmented = 0

    def usable(self, file: FileUsage, *, is_at_end: bool) -> int:
        """Return the number of free bytes in the data file that can be reused.

        `is_at_end` is true if the file has almost no room left to grow.
        """
        recent = self._recent
        if not recent or file.commits != recent[-1].commits:
            if is_at_end and len(recent) == recent.maxlen and file.size > recent[-1].size:
                self._fragmented = min(each.free for each in recent)
            recent.append(file)
        self._fragmented = min(self._fragmented, file.free) if is_at_end else 0
        return file.free - self._fragmented


class ResourceMonitor:
    """Reports free resources to the engine and logs changes of the pressure level."""

    def __init__(self, config: Config, engine: Engine, store: LmdbStore) -> None:
        self._config, self._engine, self._store = config, engine, store
        self._memory_limit = 0
        self._slow_check_s = self._limit_check_s = -math.inf
        self._logged = Level.NORMAL
        self._throttling_files: list[Path] = []
        self._throttled_s: float | None = None  #: the kernel's cumulative total at the last check
        self._forecast = Forecast()
        self._free_pages = FreePages()
        # The gauges count deleted data as free, so admitted writes must be able to reuse it.
        store.low_space_bytes = URGENT_RESERVES * config.spare_bytes

    def check(self, now_s: float) -> None:
        """Measure the resources. Call on every tick with the monotonic time in seconds."""
        is_slow_check = now_s >= self._slow_check_s
        if is_slow_check:
            self._slow_check_s = now_s + SLOW_CHECK_S
            balance_ballast(self._config)
        if now_s >= self._limit_check_s:
            self._limit_check_s = now_s + LIMIT_CHECK_S
            self._memory_limit = self._config.memory_bytes_max or memory_limit()
            if (files := throttling_files()) != self._throttling_files:
                self._throttling_files, self._throttled_s = files, None
        if self._throttling_files:
            self._count_throttling()
        storage = self._measure_storage()
        self._engine.note_resources([*storage, *self._measure_memory(is_slow_check)])
        if is_slow_check:
            self._engine.pressure.full_in_s = self._forecast.update(now_s, storage)
            self._engine.pressure.growth_is_foreign = self._forecast.growth_is_foreign
            self._log_level()

    def without_throttling(self, write_s: float) -> float:
        """Return the duration of a write minus the time lost to CPU throttling."""
        if write_s < THROTTLED_S_MIN or not self._throttling_files:
            return write_s
        return max(0.0, write_s - self._count_throttling())

    def _count_throttling(self) -> float:
        """Return how many seconds the node has spent CPU-throttled since the last call."""
        before, self._throttled_s = self._throttled_s, throttled_seconds(self._throttling_files)
        seconds = 0.0 if before is None else max(0.0, self._throttled_s - before)
        self._engine.counters.cpu_throttled_seconds += seconds
        return seconds

    def _measure_storage(self) -> list[Gauge]:
        """Measure the free space on the disk and in the data file.

        Return [] if `statvfs` fails, because files that are already open may still work.
        """
        config, counters = self._config, self._engine.counters
        try:
            disk = os.statvfs(config.data_dir)
        except OSError:
            counters.disk_free = None
            return []
        file = self._store.file_usage()
        self._engine.pressure.stored_bytes = file.size - file.free
        growth = {STORE: (config.store_bytes_max, config.store_bytes_max - file.size)}
        if disk.f_blocks:
            growth[DISK] = disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize
            counters.disk_free = round(disk.f_bavail / disk.f_blocks, 3)
        counters.store_free = round(max(0, 1 - (file.size - file.free) / config.store_bytes_max), 3)
        reserves = {resource: _reserve(config, whole) for resource, (whole, _) in growth.items()}
        is_at_end = any(growth[resource][1] < reserves[resource] / 2 for resource in growth)
        usable = self._free_pages.usable(file, is_at_end=is_at_end)
        # Small writes fit into any gap and are enough to drain most backlogs.
        usable = max(usable, min(file.free, max(reserves.values()) // 4))
        unbacked = self._unbacked_bytes(usable, growth[DISK][1]) if DISK in growth else 0
        foreign = max(0, (disk.f_blocks - disk.f_bavail) * disk.f_frsize - file.size)
        return [
            Gauge(
                resource=name,
                capacity=whole,
                free=max(0, free + usable - (unbacked if name == DISK else 0)),
                reserve=reserves[name],
                foreign=foreign if name == DISK else 0,
            )
            for name, (whole, free) in growth.items()
        ]

    def _unbacked_bytes(self, usable: int, disk_free: int) -> int:
        """Return how much of the usable free pages the disk might have no blocks to overwrite.

        With copy-on-write, free pages count only up to the disk's free space. If overwriting them
        uses that up, as after a snapshot, publishes stop while half of the reserve remains.
        Ignoring them all would reject publishes permanently once a backlog has filled the disk.
        """
        return usable - disk_free if usable > disk_free and self._store.copy_on_write.check() else 0

    def _measure_memory(self, may_release: bool) -> list[Gauge]:
        limit, used = self._memory_limit, own_memory()
        if not limit or used is None:
            return []
        if may_release and used > limit / 2:
            release_free_memory()
            used = own_memory() or used
        free = max(0, limit - used)
        return [Gauge(resource=MEMORY, capacity=limit, free=free, reserve=limit // MEMORY_SHARE)]

    def _log_level(self) -> None:
        pressure, node = self._engine.pressure, self._config.node_id
        level, before, gauge = pressure.level, self._logged, pressure.scarcest
        if not pressure.rejection:
            level = min(level, Level.LOW)  # the other nodes continue without this one
        if level == before or gauge is None:
            return
        self._logged = level
        if level >= Level.FULL:
            log.warning("%s (pressure level: %s)", pressure.rejection, level.name.lower())
        elif before >= Level.FULL:
            log.info("node %s is accepting new messages again", node)
        elif level > before:
            free = f"{bytes_text(gauge.free)} of {bytes_text(gauge.capacity)}"
            log.warning("node %s is low on %s: %s free", node, resource_text(gauge.resource), free)
