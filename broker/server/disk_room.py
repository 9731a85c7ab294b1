"""Keeps the only node of a cluster from filling its disk: it refuses new messages before that.

    room left   |  enough           |  less than `spare_bytes`     |  none
    the node    |  takes messages   |  refuses new ones, and its   |  stops
                |                   |  consumers make room again   |

A node with others has no such reserve. It stops, and they go on with their own disks.
"""

from __future__ import annotations

import os

from broker.config import Config
from broker.errors import NO_ROOM
from broker.server.engine import Engine
from raftlog.store.store import LmdbStore

SHARE = 10
"""The reserve is at most this part of the disk and of the data file."""


class DiskRoom:
    """Looks at the room in the store of a node."""

    def __init__(self, config: Config, engine: Engine, store: LmdbStore) -> None:
        self._engine, self._store = engine, store
        disk = os.statvfs(config.data_dir)
        whole = min(config.store_bytes_max, disk.f_blocks * disk.f_frsize)
        self._least = min(config.spare_bytes, whole // SHARE)
        self._why = (
            f"node {config.node_id} has {NO_ROOM}: free some space on its disk, or "
            "raise store_bytes_max, or consume messages"
        )

    def look(self) -> None:
        """Refuse messages, or take them again. Those that wait for a write need room too."""
        engine = self._engine
        is_short = (
            self._least > 0
            and engine.is_alone
            and self._store.room_bytes() - engine.unwritten_bytes() < self._least
        )
        engine.refuse_messages(self._why if is_short else "")
