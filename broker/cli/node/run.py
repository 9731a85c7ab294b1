"""The `raftmq node` command, which runs one node in this process until SIGTERM or SIGINT.

    raftmq node --node-id ...                 run a node
    raftmq node --check ...                   validate and show the settings without starting
    raftmq node compact | verify | repair     maintain the data directory of a stopped node
    raftmq node rebuild                       replace a node's data with that of the others
    raftmq node recover                       salvage a cluster that has lost its majority

Exit codes: 0 after SIGTERM or SIGINT, 1 if a restart may help (an unusable disk, file or address,
or a bug), 2 if a setting is invalid or the data directory belongs to another node.
With exit code 2, nothing has been changed.
"""

import sys
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import click

from broker.cli.dev.local_cluster import port_fault
from broker.cli.environment import LoadedSettings
from broker.cli.node.check import check
from broker.cli.node.compact import compact
from broker.cli.node.platform_check import reject_windows
from broker.cli.node.rebuild import rebuild
from broker.cli.node.recover import recover
from broker.cli.node.repair import repair
from broker.cli.node.verify import verify
from broker.cli.output import Group
from broker.cli.settings.node_options import explicit_settings, make_config, node_options
from broker.cli.terminal import echo
from broker.config import Config
from broker.errors import ConfigError, FormatTooNew, ResourceUnusable, StateDiffered
from raftlog.store_errors import (
    StoreError,
    StoreLocked,
    StoreOfOtherCluster,
    StoreOfOtherNode,
    StoreTooNew,
    StoreUnusable,
)
lazy from broker.backup.held_node import serve_recovery
lazy from broker.server.log_format import configure_logging
lazy from broker.server.process import run_node

LOG_LEVELS = ("debug", "info", "warning", "error")
WRONG_STORE_ERRORS = (
    StoreOfOtherCluster,
    StoreOfOtherNode,
    StoreTooNew,
    FormatTooNew,
)


@click.group("node", cls=Group, invoke_without_command=True)
@node_options
@click.option(
    "--log-level",
    envvar="RAFTMQ_LOG_LEVEL",
    type=click.Choice(LOG_LEVELS, case_sensitive=False),
    default="info",
    show_default=True,
    help="Minimum level of log messages.",
)
@click.option(
    "--log-format",
    envvar="RAFTMQ_LOG_FORMAT",
    type=click.Choice(("text", "json"), case_sensitive=False),
    default="text",
    show_default=True,
    help="Log format; json writes one JSON object per line.",
)
@click.option(
    "--check",
    "only_check",
    is_flag=True,
    help="Validate and show the settings without starting the node.",
)
def node(log_level: str, log_format: str, only_check: bool, **settings: Any) -> None:
    """Run a node, or maintain the data directory of a stopped one.

    Every option can also be set through an environment variable, such as RAFTMQ_NODE_ID for
    --node-id.
    """
    reject_windows()
    context = click.get_current_context()
    if context.invoked_subcommand is not None:
        return
    settled = context.find_object(LoadedSettings) or LoadedSettings()
    given = explicit_settings(settings)
    if only_check:
        sys.exit(check(given, log_level, settled))
    config = make_config(given)
    settled.check_permanent_settings(given, Path(config.data_dir))
    configure_logging(config.node_id, log_level, as_json=log_format == "json")
    sys.exit(run(config, given, lambda path: make_config({**given, "data_dir": path})))


def run(
    config: Config, given: Collection[str] = (), reload: Callable[[str], Config] | None = None
) -> int:
    """Run the node and return the exit code.

    Args:
        given: The names of the settings that were set explicitly.
        reload: Builds the settings again after the data directory has changed.

    Raises:
        ConfigError: If a setting is invalid. The node has not changed anything at that point.
    """
    # Check the HTTP port before touching the data, because the node opens this port last.
    fault = port_fault(config.http_host, config.http_port, "--http-port")
    if fault:
        raise ResourceUnusable(fault)
    try:
        return run_node(config, given, reload, recover=_serve_recovery)
    except (StoreUnusable, StoreLocked, PermissionError) as error:
        raise ResourceUnusable(str(error)) from error
    except WRONG_STORE_ERRORS as error:
        raise ConfigError(str(error)) from error
    except (StoreError, StateDiffered) as error:
        echo(f"raftmq: {error}", err=True)
        return 1


async def _serve_recovery(config: Config) -> None:
    await serve_recovery(config)


node.add_command(compact)
node.add_command(verify)
node.add_command(repair)
node.add_command(rebuild)
node.add_command(recover)
