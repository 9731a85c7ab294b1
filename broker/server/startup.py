"""Decides how a node starts: from its directory, as a founder, by joining or by being rebuilt."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from broker.cluster.members.identity import ClusterIdentity, founding_identity
from broker.config import Config, join_address
from broker.errors import ConfigError, StateDiffered
from broker.server.bootstrap import bootstrap_cluster, with_callers
from broker.server.exposure import check_exposure
from broker.server.joining import NotRebuilt, join, startup_context, stored_owner, through_peers
from broker.server.markers import Marker
from broker.wire.peers import Cause
from raftlog.store.peek import is_new
from raftlog.store_errors import DiskFull, StoreCorrupt

GRANT_S = 15.0
"""How long a node that could still serve waits for its rebuild to be granted."""
REOPEN_S = 5.0
"""Pause between a write that failed on a full disk and the next attempt to open the store."""
RESTARTABLE = (StoreCorrupt, StateDiffered, DiskFull)
"""The errors of a data directory that a restart or a rebuild can fix."""
log = logging.getLogger("raftmq.node")


class Restart(NamedTuple):
    """Why a node has stopped in order to start again in the same process."""

    config: Config  #: including what the node has received by joining
    cause: Cause | None  #: of the rebuild, or None if the disk was full and the data is kept
    peers: Mapping[str, tuple[str, int]] = {}  #: the (host, port) of the other nodes, if known
    may_resume: bool = False  #: the directory is used again unless the rebuild is granted soon


def restart_after(
    error: Exception, config: Config, peers: Mapping[str, tuple[str, int]]
) -> Restart | None:
    """Return the restart that would fix an error of the data directory, or None."""
    path = Path(config.data_dir)
    if not isinstance(error, RESTARTABLE) or not (peers or through_peers(config).join):
        return None
    if Marker.REQUESTED.is_in(path):
        return Restart(config, Cause.REQUESTED, peers, may_resume=isinstance(error, DiskFull))
    if isinstance(error, DiskFull):
        return Restart(config, None, peers) if config.spare_bytes else None
    if isinstance(error, StateDiffered) or config.no_auto_repair or Marker.KEEP.is_in(path):
        return None
    return Restart(config, Cause.DAMAGED, peers)


async def pause_before_reopening(config: Config) -> bool:
    """Wait after a full disk has made a write fail. Return False if signaled to stop.

    The write is never retried. The node opens its store again, which to Raft is a crash.
    """
    with startup_context() as (_, stopped), suppress(asyncio.TimeoutError):
        log.warning("node %s will start again in %.0f s", config.node_id, REOPEN_S)
        await asyncio.wait_for(stopped.wait(), REOPEN_S)
    return not stopped.is_set()


async def prepare_start(
    config: Config, given: Collection[str], restart: Restart | None
) -> tuple[Config, ClusterIdentity] | None:
    """Return the settings and cluster identity to start with, or None if signaled to stop.

    Raise `ConfigError` or a `StoreError` if the node cannot start.
    """
    path = Path(config.data_dir)
    is_empty = is_new(path)
    if is_empty or Marker.OUTDATED.is_in(path):
        config = await with_callers(config)
    check_exposure(through_peers(config))
    if restart is not None and restart.cause is None:
        if not await pause_before_reopening(config):
            return None
        restart = None
    if restart is None and Marker.OUTDATED.is_in(path):
        log.warning("%s", Marker.OUTDATED.read(path))
        restart = Restart(config, Cause.OUTDATED)
    if restart is not None and restart.cause is not None:
        places = ",".join(join_address(*place) for place in restart.peers.values())
        asking = through_peers(replace(config, join=places or config.join))
        if not asking.join:
            raise ConfigError(
                f"node {config.node_id} must be rebuilt: list the other nodes in --cluster-nodes"
            )
        timeout_s = GRANT_S if restart.may_resume else None
        if restart.cause is not Cause.EMPTY:
            given = set(given) - {"replication_factor"}  # a node with data only warns about it
        try:
            return await join(asking, given, restart.cause, timeout_s)
        except NotRebuilt:
            # If the grant was only late, the peers report that the directory was replaced.
            log.warning("node %s continues with its data for now", config.node_id)
        return await prepare_start(config, given, None)
    if is_empty:
        return await (join if config.join else bootstrap_cluster)(config, given)
    owner = stored_owner(path)
    kept = owner.charter if owner is not None else None
    if kept is not None and kept.name == config.cluster_name:
        return config, kept
    return config, founding_identity(config)  # opening the store reports any mismatch or damage
