"""The steps of a rebuild that a running node takes in its data directory."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Final

from broker.cluster.members.identity import ClusterIdentity
from broker.cluster.pressure import room
from broker.cluster.standing_aside import REBUILT
from broker.server.engine import Engine
from broker.server.markers import Marker
from broker.server.replaced_data import delete_replaced
from broker.wire.peers import Cause
from broker.wire.pressure import DISK

CHECK_S: Final = 0.5
log = logging.getLogger("raftmq.node")


async def finish_rebuild(
    engine: Engine, path: Path, charter: ClusterIdentity, *, is_new: bool
) -> None:
    """Audit a rebuild, and delete the previous data once it is unneeded or in the way."""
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
            await asyncio.to_thread(delete_replaced, path)
        was_rebuilding |= engine.is_rebuilding and engine.serving()
    await asyncio.to_thread(delete_replaced, path)
    if was_rebuilding:
        log.info("node %s has been rebuilt", engine.node)
        engine.audit.record_action("", "", "finish rebuild", what, "done")


async def wait_for_rebuild(engine: Engine, path: Path) -> Cause:
    """Return once this node should stop in order to be rebuilt. Meanwhile, record any fork."""
    fork = ""
    while (cause := engine.due_rebuild) is None:
        if engine.fork != fork:
            fork = engine.fork
            log.error("node %s has withdrawn to keep its data: %s", engine.node, fork)
            engine.audit.record_action("", "", "report fork", {"evidence": fork}, "done")
            await asyncio.to_thread(Marker.KEEP.try_write, path, fork)
        if Marker.REQUESTED.is_in(path):
            engine.plan_rebuild(Cause.REQUESTED)
        else:
            engine.cancel_rebuild(Cause.REQUESTED)
        await asyncio.sleep(CHECK_S)
    return cause
