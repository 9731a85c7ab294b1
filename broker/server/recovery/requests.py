"""Responds to a recovery's requests while the node runs or waits for a rebuild."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from broker.config import Config
from broker.errors import ConfigError, RaftMQError
from broker.server.markers import Marker
from broker.server.recovery.files import probe_file
from broker.server.recovery.messages import (
    Commit,
    HoldNode,
    NodeReport,
    Release,
    Request,
    Response,
    Survey,
)
from raftlog.store.permissions import DIRECTORY_MODE
from raftlog.store_errors import StoreError

REPORTED_ERRORS: Final = (RaftMQError, StoreError, OSError)
NOT_HELD: Final = "it has restarted, or the recovery was canceled or started a second time"


def check_recipient(request: Request, config: Config) -> None:
    """Raise `ConfigError` if a request is meant for another node."""
    if request.node != config.node_id:
        raise ConfigError(f"its address belongs to {config.node_id}: correct --cluster-nodes")


def check_cluster(step: HoldNode, report: NodeReport) -> None:
    """Raise `ConfigError` unless the node still has the data that the operator has seen."""
    if step.cluster != report.cluster:
        raise ConfigError("its data directory has changed since the command started")


def survey_response(request: Request, config: Config, report: NodeReport) -> Response:
    """Complete a report with what distinguishes this node from one on a clone of its disk."""
    sees_probe = os.path.exists(probe_file(Path(config.data_dir), request.attempt))
    nodes = tuple((peer.id, peer.host, peer.peer_port) for peer in config.cluster_nodes)
    return Response(request.number, report=replace(report, sees_probe=sees_probe, configured=nodes))


def respond(
    request: Request, config: Config, report: Callable[[], NodeReport], *, is_ready: bool = False
) -> Response:
    """Respond to a request. A `HoldNode` writes `Marker.RECOVERY`, which makes the node stop."""
    number, path = request.number, Path(config.data_dir)
    try:
        check_recipient(request, config)
        match request.step:
            case Survey():
                return survey_response(request, config, report())
            case HoldNode() if is_ready:
                return Response(number, error="its cluster has a working majority")
            case HoldNode() | Release() if Marker.RECOVERY.is_in(path):
                return Response(number, is_pending=True)
            case HoldNode() as step:
                check_cluster(step, report())
                path.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
                Marker.RECOVERY.write(path, "This node waits for `raftmq node recover --in-place`.")
                return Response(number, is_pending=True)
            case Release():
                return Response(number)
            case Commit() if report().cluster == request.attempt:
                return Response(number)
            case _:
                return Response(number, error=NOT_HELD)
    except REPORTED_ERRORS as error:
        return Response(number, error=str(error))
