"""Keeps a node that waits for a rebuild reachable, because all other nodes may be waiting too."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from broker.config import Config
from broker.errors import ConfigError
from broker.server.recovery.messages import NodeReport, Request, Response
from broker.server.recovery.reports import report_directory
from broker.server.recovery.requests import respond
from broker.server.standby_ports import standby_ports

OUTDATED_REASON: Final = (
    "this node has an old copy of its data directory, and waits for a majority to rebuild it. If "
    "all nodes were restored from snapshots, run `raftmq node recover --in-place` on one of them"
)
OPEN_AFTER_S: Final = 1.0
"""How long the ports stay closed, since refused connections make peers and clients fail over."""
log = logging.getLogger("raftmq.node")


async def stay_reachable[T](config: Config, wait: Awaitable[T], reason: str) -> T:
    """Await `wait`, and meanwhile serve the standby ports, which report any `reason`."""

    def report() -> NodeReport:
        return replace(report_directory(Path(config.data_dir)), can_vote=False)

    def handle(request: Request, send: Callable[[Response], None]) -> None:
        send(respond(request, config, report))

    def open_ports() -> None:
        try:
            opened.enter_context(standby_ports(config, handle, reason))
        except (OSError, ConfigError) as error:  # a rebuild needs no port until it is granted
            log.warning("node %s cannot listen while it waits: %s", config.node_id, error)

    with ExitStack() as opened:
        opened.callback(asyncio.get_running_loop().call_later(OPEN_AFTER_S, open_ports).cancel)
        return await wait
