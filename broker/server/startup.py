"""Decides how a node starts: from its directory, as a founder, by joining or by being rebuilt.

Whatever the node waits for, it starts over when its data directory changes.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from broker.config import Config, join_address
from broker.core.cluster.members.data_state import Contents, DataState, DataVerdict, decide
from broker.core.cluster.members.identity import ClusterIdentity, founding_identity
from broker.errors import ConfigError, ResourceUnusable, StateDiffered
from broker.server.bootstrap import bootstrap_cluster, with_callers
from broker.server.data_directory import DataChanged, examine, has_changed, wait_until_quiet
from broker.server.exposure import check_exposure
from broker.server.first_start import has_started
from broker.server.joining import join, stored_owner, through_peers
from broker.server.markers import Marker
from broker.server.recovery.files import settle
from broker.server.recovery.waiting import OUTDATED_REASON, stay_reachable
from broker.server.replaced_data import set_aside
from broker.server.signals import STOP_SIGNALS, handling
from broker.server.standby_ports import status_ports
from broker.wire.peers import Cause
from raftlog.store_errors import DiskFull, StoreCorrupt

GRANT_S = 15.0
"""How long a node that could still serve waits for its rebuild to be granted."""
REOPEN_S = 5.0
"""Pause between a write that failed on a full disk and the next attempt to open the store."""
REMOVED_S = 30.0
"""Pause after which a removed node in a pod starts again, in case it has been added back."""
REMOVED_REASON = "this node was removed from the cluster"
WATCH_S = 0.25
"""Interval at which a waiting node checks its data directory."""
NO_DATA_REASON = (
    "this node's data directory is empty, and it may not create a cluster. Mount its volume and "
    "restart it. If the data is lost, any working majority rebuilds it; otherwise, restore a backup"
)
RESTARTABLE = (StoreCorrupt, StateDiffered, DiskFull)
"""The errors of a data directory that a restart or a rebuild can fix."""
ServeRecovery = Callable[[Config], Awaitable[None]]
"""`broker.backup.held_node.serve_recovery`, which is in a higher layer."""
log = logging.getLogger("raftmq.node")


class Stopped(Exception):
    """The process was signaled to stop while the node was waiting to start."""


class Restart(NamedTuple):
    """What a node carries over when it starts again in the same process."""

    config: Config  #: including what the node has received by joining
    verdict: DataVerdict | None = None  #: a usable store is reopened after a pause
    peers: Mapping[str, tuple[str, int]] = {}  #: the (host, port) of the other nodes, if known


def verdict_after(error: Exception, config: Config, *, has_peers: bool) -> DataVerdict | None:
    """Return the verdict on a store that has failed, or None if the process must exit."""
    path = Path(config.data_dir)
    if not isinstance(error, RESTARTABLE) or not (has_peers or through_peers(config).join):
        return None
    if Marker.REQUESTED.is_in(path):
        return DataVerdict(DataState.REQUESTED, may_resume=isinstance(error, DiskFull))
    if isinstance(error, DiskFull):
        return DataVerdict(DataState.USABLE) if config.spare_bytes else None
    if isinstance(error, StateDiffered) or config.no_auto_repair or Marker.KEEP.is_in(path):
        return None
    return DataVerdict(DataState.DAMAGED)


async def pause_before_reopening(config: Config) -> None:
    """Wait after a full disk has made a write fail. Raise `Stopped` or `DataChanged`.

    The write is never retried. The node opens its store again, which to Raft is a crash.
    """
    path = Path(config.data_dir)
    found = examine(path)
    log.warning("node %s will start again in %.0f s", config.node_id, REOPEN_S)
    await _watching(asyncio.sleep(REOPEN_S), lambda: has_changed(path, found))


def is_pod() -> bool:
    """Return whether Kubernetes would restart this process, even after an exit with code 0.

    A pod that keeps exiting counts as failed, and so would the `helm upgrade` that deletes it.
    """
    return os.getpid() == 1 and "KUBERNETES_SERVICE_HOST" in os.environ


async def _pause_after_removal(config: Config) -> None:
    with status_ports(config, REMOVED_REASON):
        await _watching(asyncio.sleep(REMOVED_S))


async def pause_after_change(config: Config) -> None:
    """Wait until a changed data directory can be examined again. Raise `Stopped`."""
    log.warning("%s has changed, so node %s is starting again", config.data_dir, config.node_id)
    await _watching(wait_until_quiet(Path(config.data_dir)))


async def prepare_start(
    restart: Restart,
    given: Collection[str],
    reload: Callable[[str], Config] | None,
    recover: ServeRecovery,
) -> tuple[Config, ClusterIdentity]:
    """Return the settings and cluster identity to start with.

    Raise `Stopped`, `DataChanged`, or `ConfigError` or a `StoreError` if the node cannot start.
    """
    config, earlier, peers = restart
    path = Path(config.data_dir)
    with suppress(ResourceUnusable):  # the node may yet wait for the volume that has its users
        check_exposure(through_peers(config))
    if earlier is not None and earlier.state is DataState.USABLE:
        await pause_before_reopening(config)
    elif earlier is not None and earlier.state is DataState.REMOVED:
        await _pause_after_removal(config)
        earlier = None
    settle(path)
    found, owner = examine(path), stored_owner(path)
    if reload and owner and (earlier is None or earlier.stamp != found.stamp):
        config = replace(reload(config.data_dir), reset_admin=config.reset_admin)
    verdict = decide(found, earlier)
    if verdict.state is DataState.HELD:
        check_exposure(through_peers(config))
        try:
            await _watching(recover(config))
        except OSError as error:
            raise ResourceUnusable(
                f"node {config.node_id} cannot listen for the recovery ({error}): check its "
                "addresses, and that no other process is using its ports"
            ) from error
        raise DataChanged
    if (cause := verdict.state.cause) is not None:
        if verdict.text:
            log.warning("%s", verdict.text)
        places = ",".join(join_address(*place) for place in peers.values())
        asking = _await_admission(replace(config, join=places or config.join), given, found, cause)
        limited = asyncio.wait_for(asking, GRANT_S if verdict.may_resume else None)
        try:
            config, charter = await _watching(limited, lambda: has_changed(path, found))
        except TimeoutError:
            # If the grant was only late, the peers report that the directory was replaced.
            log.warning("node %s continues with its data for now", config.node_id)
        else:
            if charter.incarnation:
                log.warning("node %s is being rebuilt from the other nodes", config.node_id)
                set_aside(path, found, config.spare_bytes)
            return config, charter
    check_exposure(through_peers(config))
    kept = owner.charter if owner is not None else None
    if kept is not None and kept.name == config.cluster_name:
        return config, kept
    return config, founding_identity(config)  # opening the store reports any mismatch or damage


async def _await_admission(
    config: Config, given: Collection[str], found: Contents, cause: Cause
) -> tuple[Config, ClusterIdentity]:
    """Obtain the identity for a new store, by founding a cluster or from the existing one."""
    remedy = "start it without --no-new-cluster"
    if has_started(config):
        start = remedy if config.no_new_cluster else "restart it"
        remedy = f"delete {config.first_start_file} and {start}"
        config = replace(config, no_new_cluster=True)
    config = await with_callers(config)
    if not through_peers(config).join and (found.has_store or found.outdated):
        raise ConfigError(
            f"node {config.node_id} must be rebuilt: list the other nodes in --cluster-nodes"
        )
    if not through_peers(config).join and config.no_new_cluster:
        log.warning(
            "node %s is waiting for its data to appear in %s. Mount its volume, or restore a "
            "backup there. To create a new cluster instead, %s",
            config.node_id,
            config.data_dir,
            remedy,
        )
        config = await _await_callers(config)
    check_exposure(through_peers(config))
    may_found = not (found.has_store or found.outdated or config.join or config.no_new_cluster)
    if may_found and (founded := await bootstrap_cluster(config)) is not None:
        return founded
    if found.has_store and cause is not Cause.EMPTY:
        given = set(given) - {"replication_factor"}  # a node with data only warns about it
    reason = OUTDATED_REASON if found.outdated else ""
    if not (reason or found.has_store) and has_started(config):
        reason = NO_DATA_REASON
        log.warning("%s: %s", config.data_dir, reason)
    joining = join(through_peers(config), given, found, cause)
    return await stay_reachable(config, joining, reason)


async def _await_callers(config: Config) -> Config:
    """Wait until a peer contacts this node, and meanwhile explain the wait to `raftmq status`."""
    with ExitStack() as opened:
        try:
            opened.enter_context(status_ports(config, NO_DATA_REASON))
        except OSError as error:
            log.warning("node %s cannot listen while it waits: %s", config.node_id, error)
        while not (config := await with_callers(config)).join:  # noqa: ASYNC110 - it polls a port
            await asyncio.sleep(WATCH_S)
    return config


async def _watching[T](work: Awaitable[T], is_changed: Callable[[], bool] = bool) -> T:
    """Await `work`, unless a signal raises `Stopped` or `is_changed` raises `DataChanged`."""
    task = asyncio.ensure_future(work)
    with handling(STOP_SIGNALS, lambda: None) as received:
        while not task.done():
            await asyncio.wait([task], timeout=WATCH_S)
            if received or is_changed():
                task.cancel()  # this also discards the error of a finished task
    if received:
        raise Stopped
    if task.cancelled() or is_changed():
        raise DataChanged
    return task.result()
