"""The `raftmq backup` command, which writes an online backup of a cluster to a file.

`backup_source.py` fetches the data from the nodes, and `broker/backup/create.py` writes the file.
A complete file is kept even if it cannot be copied, or the cluster cannot record the outcome.
"""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path
from typing import Final

import click

from broker.actions.backups import RecordBackup
from broker.actions.times import parse_duration_ms
from broker.cli.node_requests import url_option
from broker.cli.progress import ProgressLine
from broker.errors import ConfigError, RaftMQError
from broker.wire.backups import interval_error

NICE: Final = 10
"""Nice value for verifying a backup, which is CPU-heavy and must not slow down local nodes.

Fetching needs little CPU and runs at normal priority, because it would otherwise stall on a busy
machine.
"""


@click.command("backup")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--verify", is_flag=True, help="Verify an existing backup. No cluster is needed.")
@click.option(
    "--every",
    metavar="DURATION",
    help="How often your scheduled job runs this command, such as 1d. The cluster then warns if a "
    "backup fails or is overdue.",
)
@click.option(
    "--copy-command",
    metavar="COMMAND",
    help="A shell command that copies $BACKUP_FILE elsewhere. If it fails, FILE is kept, but the "
    "backup counts as failed.",
)
@url_option
def backup(file: Path, verify: bool, every: str | None, copy_command: str | None, url: str) -> None:
    """Back up a running cluster to FILE, or verify an existing backup.

    The cluster stays available during the backup. FILE is created or replaced only once the backup
    is complete and verified. If --url lists several nodes, the backup continues when one of them
    fails. With security enabled, the admin role is required.

    Use `raftmq restore` to create a new cluster from the file.
    """
    if verify and (every, copy_command) != (None, None):
        raise ConfigError("--verify cannot be combined with --every or --copy-command")
    if copy_command is not None and not copy_command.strip():
        raise ConfigError("--copy-command must not be empty")
    every_ms = 0 if every is None else _parse_interval_ms(every)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as on Ctrl-C
    if verify:
        _create_or_verify(file, url, verify=True)
        return
    # Only the step is recorded, because a command or its errors can contain credentials.
    failure = "no file was written"
    try:
        _create_or_verify(file, url, verify=False)
        if copy_command:
            failure = "the file was written, but its copy command failed"
            _copy(file, copy_command)
        failure = ""
    finally:
        if every_ms or not failure:
            _record(url, RecordBackup(every_ms, failure))


def _parse_interval_ms(every: str) -> int:
    if every.strip()[-1:].isdigit():  # it would mean seconds
        raise ConfigError("--every needs a unit, as in 6h or 1d")
    every_ms = parse_duration_ms("--every", every)
    if fault := interval_error(every_ms):
        raise ConfigError(f"--every: {fault}")
    return every_ms


def _copy(file: Path, command: str) -> None:
    environment = {**os.environ, "BACKUP_FILE": str(file.absolute())}
    if code := subprocess.call(command, shell=True, env=environment):
        raise click.ClickException(f"{file} is complete, but the copy command exited with {code}")


def _record(url: str, outcome: RecordBackup) -> None:
    from broker.cli.commands.backup_source import record_outcome

    if why := record_outcome(url, outcome):
        what = "the failure" if outcome.failure else "the backup is complete, but it"
        click.echo(f"warning: {what} was not recorded in the cluster: {why}", err=True)


def _create_or_verify(file: Path, url: str, *, verify: bool) -> None:
    # Imported late, so that other commands start without loading the server.
    from broker.backup.create import create_backup, format_summary, verify_backup
    from broker.cli.commands.backup_source import NodeSource

    say = ProgressLine()
    try:
        if verify:
            _lower_priority()
            kept = verify_backup(file, say)
        else:
            kept = create_backup(NodeSource(url), file, say, before_verifying=_lower_priority)
    except OSError as error:
        done = "cannot read" if verify else "no backup was made: cannot write"
        raise click.ClickException(f"{done} {file}: {error.strerror or error}") from error
    except ConfigError:
        raise
    except RaftMQError as error:
        raise click.ClickException(f"{file}: {error}") from error
    finally:
        say.end()
    click.echo(format_summary(file, kept))


def _lower_priority() -> None:
    """Permanently lower this process's scheduling priority."""
    if hasattr(os, "nice"):  # not available on Windows
        os.nice(NICE)
