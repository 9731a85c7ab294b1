"""Watches the data directory of a running node, and takes the steps of a rebuild in it."""

import asyncio
import logging
import time
from pathlib import Path
from typing import Final

from broker.core.cluster.counters import DataReport
from broker.core.cluster.members.data_state import Contents, DataState, DataVerdict
from broker.core.cluster.members.identity import ClusterIdentity
from broker.core.cluster.pressure import room
from broker.core.cluster.standing_aside import REBUILT
from broker.server.data_directory import OpenFile, examine, has_changed
from broker.server.engine import Engine
from broker.server.markers import Marker
from broker.server.replaced_data import delete_replaced
from broker.wire.peers import Cause
from broker.wire.pressure import DISK
from broker.wire.tasks import DAY_MS

CHECK_S: Final = 0.5
log = logging.getLogger("raftmq.node")


class DataWatcher:
    """Changes the data directory only while its path leads to the store that the node has open."""

    def __init__(self, engine: Engine, file: OpenFile, charter: ClusterIdentity) -> None:
        self._engine, self._file, self._charter = engine, file, charter
        self._path = file.directory
        self._report = engine.counters.of(DataReport)
        self._other: Contents | None = None  #: what the path leads to instead of the open store

    def mark(self, marker: Marker, reason: str) -> None:
        """Record a verdict on the open store."""
        if self._file.stamp() is not None:
            marker.try_write(self._path, reason)

    async def finish_rebuild(self, *, is_new: bool) -> None:
        """Audit a rebuild, and delete the previous data once it is unneeded or in the way."""
        engine, charter = self._engine, self._charter
        if not charter.incarnation:
            return
        what = {"incarnation": charter.incarnation, "cause": charter.cause}
        if is_new:
            engine.audit.record_action("", "", "start rebuild", what, "done")
        was_rebuilding = is_new
        while not engine.readiness()[0]:
            await asyncio.sleep(CHECK_S)
            gauges = engine.pressure.report.gauges
            if any(each.resource == DISK and room(each) < REBUILT for each in gauges):
                await asyncio.to_thread(self._delete_replaced)
            was_rebuilding |= engine.is_rebuilding and engine.serving()
        await asyncio.to_thread(self._delete_replaced)
        if was_rebuilding:
            log.info("node %s has been rebuilt", engine.node)
            engine.audit.record_action("", "", "finish rebuild", what, "done")

    def _delete_replaced(self) -> None:
        if self._file.stamp() is not None:
            delete_replaced(self._path)

    async def wait_for_verdict(self) -> DataVerdict:
        """Return once this node should stop and start again. Meanwhile, report on its data."""
        engine, charter, fork = self._engine, self._charter, ""
        while (cause := engine.due_rebuild) is None:
            if engine.fork != fork:
                fork = engine.fork
                log.error("node %s has withdrawn to keep its data: %s", engine.node, fork)
                engine.audit.record_action("", "", "report fork", {"evidence": fork}, "done")
                await asyncio.to_thread(self.mark, Marker.KEEP, fork)
            if Marker.RECOVERY.is_in(self._path) and self._file.stamp() is not None:
                return DataVerdict(DataState.HELD)
            if Marker.REQUESTED.is_in(self._path):
                engine.plan_rebuild(Cause.REQUESTED)
            else:
                engine.cancel_rebuild(Cause.REQUESTED)
            is_recent = 1000 * time.time() - charter.repaired_ms < DAY_MS
            self._report.rebuilt = charter.cause if is_recent else ""
            engine.report_other_data(await self._check_path())
            await asyncio.sleep(CHECK_S)
        log.warning("node %s will be rebuilt (%s)", engine.node, cause.value)
        return DataVerdict(DataState[cause.name], may_resume=True)

    async def _check_path(self) -> Contents | None:
        """Return what has taken the place of the open store, once it has stopped changing."""
        if self._file.stamp() is not None:
            self._other, self._report.hidden = None, ""
            return None
        if self._other is not None and not has_changed(self._path, self._other):
            return self._other
        self._other = await asyncio.to_thread(examine, self._path)
        text = self._hidden_text(self._path.absolute(), self._other)
        if text != self._report.hidden:
            self._report.hidden = text
            log.warning("node %s is using a data file that is %s", self._engine.node, text)
        return None

    def _hidden_text(self, path: Path, other: Contents) -> str:
        if not other.has_store:
            return (
                f"no longer in {path}, and would start without it. Undo the change to the mount or "
                "directory, or run `raftmq backup` before the node stops"
            )
        if self._engine.has_replaced(other.disk):
            return (
                f"hidden by its earlier data in {path}, probably because a volume was mounted "
                "late. It moves back there as soon as it can be rebuilt, so do not restart it"
            )
        return (
            f"hidden by other data in {path}, probably because a volume was mounted late. To "
            "switch to that data, restart the node (`systemctl restart raftmq`). To keep the "
            "hidden data too, run `raftmq backup` first"
        )
