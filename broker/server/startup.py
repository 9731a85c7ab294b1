"""Decides how a node starts: from its directory, as a founder, by joining or by being rebuilt."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from broker.cluster.members.identity import ClusterIdentity, founding_identity
from broker.config import Config, join_address
from broker.server.bootstrap import bootstrap_cluster
from broker.server.exposure import check_exposure
from broker.server.joining import join, stored_owner, through_peers
from broker.wire.peers import Cause
from raftlog.store.peek import is_new


class Restart(NamedTuple):
    """Why a node has stopped in order to start again in the same process."""

    cause: Cause
    peers: Mapping[str, tuple[str, int]]  #: the (host, port) of the other nodes, if known


async def prepare_start(
    config: Config, given: Collection[str], restart: Restart | None
) -> tuple[Config, ClusterIdentity] | None:
    """Return the settings and cluster identity to start with, or None if signaled to stop.

    Raise `ConfigError` or a `StoreError` if the node cannot start.
    """
    path = Path(config.data_dir)
    if restart is not None:
        places = ",".join(join_address(*place) for place in restart.peers.values())
        return await join(
            through_peers(replace(config, join=places or config.join)), given, restart.cause
        )
    check_exposure(through_peers(config))
    if is_new(path):
        return await (join if config.join else bootstrap_cluster)(config, given)
    owner = stored_owner(path)
    kept = owner.charter if owner is not None else None
    if kept is not None and kept.name == config.cluster_name:
        return config, kept
    return config, founding_identity(config)  # opening the store reports any mismatch or damage
