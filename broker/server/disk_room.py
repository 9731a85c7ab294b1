"""Measures the room in a node's store. The only node of a cluster refuses messages before it ends.

    room left   |  enough           |  less than `spare_bytes`     |  none
    the node    |  takes messages   |  refuses new ones, and its   |  stops
                |                   |  consumers make room again   |

Two limits end the room: the disk, and `store_bytes_max` for the data file. A node with others has
no reserve. It stops, and they go on with their own disks.

Logs keep consumed messages until the next checkpoint. So every node writes its checkpoints early if
the logs could take the room that is left.
"""

from __future__ import annotations

import logging
import math
import os
from typing import Final

from broker.config import Config
from broker.errors import NO_ROOM
from broker.server.engine import Engine
from raftlog.store.room import Room
from raftlog.store.store import LmdbStore

SHARE: Final = 10
"""The reserve is at most this part of the disk and of the data file."""
LOGS_SHARE: Final = 0.75
"""With this share of a small disk or data file free, checkpoints come as usual."""
MEASURE_S: Final = 1.0
"""How often the free shares of the disk and of the data file are measured."""
QUIET_S: Final = 10.0
"""A node at the limit refuses and takes messages in turns. It logs one turn in this time."""

log = logging.getLogger("raftmq.node")


class DiskRoom:
    """Looks at the room in the store of a node."""

    def __init__(self, config: Config, engine: Engine, store: LmdbStore) -> None:
        self._config, self._engine, self._store = config, engine, store
        disk = os.statvfs(config.data_dir)
        whole = min(config.store_bytes_max, disk.f_blocks * disk.f_frsize)
        self._least = min(config.spare_bytes, whole // SHARE)
        self._for_logs = min(config.shards * config.log_bytes_max, whole * LOGS_SHARE)
        self._logged = ""  #: the refusal that holds according to the log
        self._measure_at_s = self._warn_at_s = -math.inf

    def look(self, now_s: float) -> None:
        """Refuse messages, or take them again. now_s: of a monotonic clock."""
        config, engine = self._config, self._engine
        why = self._refusal() if self._least > 0 and engine.is_alone else ""
        engine.refuse_messages(why)
        if self._logged and not why:
            log.info("node %s has room for new messages again", config.node_id)
            self._logged = ""
        elif why != self._logged and now_s >= self._warn_at_s:
            log.warning("%s", why)
            self._logged, self._warn_at_s = why, now_s + QUIET_S
        if now_s >= self._measure_at_s:
            self._measure_at_s = now_s + MEASURE_S
            if (room := self._room()) is not None:
                share = room.in_file / config.store_bytes_max
                engine.shorten_logs(min(room) < self._for_logs)
                engine.counters.store_free = round(min(1.0, share), 3)
            engine.counters.disk_free = disk_free(config.data_dir)

    def _room(self) -> Room | None:
        """Return None if the system does not tell. The open files may work all the same."""
        try:
            return self._store.room()
        except OSError:
            return None

    def _refusal(self) -> str:
        """Return what publishers are told; "" if there is room, or if that is not known."""
        room, config = self._room(), self._config
        if room is None:
            return ""
        needed = self._least + self._engine.unwritten_bytes()
        limits, remedies = [], []
        if room.on_disk < needed:
            limits.append("its disk is nearly full")
            remedies.append("free some space on the disk")
        if room.in_file < needed:
            limits.append(f"its data file is near store_bytes_max ({config.store_bytes_max} bytes)")
            remedies.append("restart the node with a higher store_bytes_max")
        if not limits:
            return ""
        return (
            f"node {config.node_id} has {NO_ROOM}, because {' and '.join(limits)}: "
            f"consume or delete messages, or {' and '.join(remedies)}"
        )


def disk_free(folder: str) -> float | None:
    """Return which share of a folder's disk is free, 0 to 1; None if the system does not tell."""
    try:
        disk = os.statvfs(folder)
    except OSError:
        return None
    return round(disk.f_bavail / disk.f_blocks, 3) if disk.f_blocks else None
