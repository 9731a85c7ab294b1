"""The `raftmq backup` command, which writes an online backup of a cluster to a file.

`backup_source.py` fetches the data from the nodes, and `broker/backup/create.py` writes the file.
A complete file is kept even if it cannot be copied, or the cluster cannot record the outcome.
"""

import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource

from broker.actions.backups import RecordBackup
from broker.actions.times import parse_duration_ms
from broker.cli.commands.backup_copy import copy_backup
from broker.cli.environment import LoadedSettings, warning_text
from broker.cli.node_requests import url_option
from broker.cli.progress import ProgressLine
from broker.cli.settings.env_file import COPY_COMMAND, IgnoredSetting
from broker.cli.terminal import echo
from broker.errors import ConfigError, RaftMQError
from broker.wire.backups import interval_error, job_error
lazy from broker.backup.create import create_backup, format_summary, verify_backup
lazy from broker.backup.directory import BackupDirectory
lazy from broker.cli.commands.backup_source import NodeSource, record_outcome, wait_until_ready

NICE: Final = 10
"""Nice value for verifying a backup, which is CPU-heavy and must not slow down local nodes.

Fetching needs little CPU and runs at normal priority, because it would otherwise stall on a busy
machine.
"""
FIRST_RETRY_S: Final = 5
COPY_TIMEOUT_H: Final = 1
_NOT_FOR_VERIFY: Final = ("every", "job", "keep", "copy_command", "copy_timeout", "wait", "retries")


@click.command("backup")
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--verify", is_flag=True, help="Verify an existing backup. No cluster is needed.")
@click.option(
    "--every",
    metavar="DURATION",
    help="How often your scheduled job runs this command, such as 1d. The cluster then warns if a "
    "backup fails or is overdue.",
)
@click.option(
    "--job",
    metavar="NAME",
    default="",
    envvar="RAFTMQ_BACKUP_JOB",
    show_envvar=True,
    help="A name for the scheduled job, if there are several. The cluster tracks each separately, "
    "and dated files start with the name.",
)
@click.option(
    "--keep",
    metavar="N",
    default="7",
    show_default=True,
    envvar="RAFTMQ_BACKUP_KEEP",
    show_envvar=True,
    help="In a directory, keep the job's last N backups, and its first on each of the last N days.",
)
@click.option(
    "--copy-command",
    metavar="COMMAND",
    envvar=COPY_COMMAND,
    show_envvar=True,
    help="A shell command that copies $BACKUP_FILE elsewhere. If it fails, FILE is kept, but the "
    "backup counts as failed.",
)
@click.option(
    "--copy-timeout",
    metavar="DURATION",
    default=f"{COPY_TIMEOUT_H}h",
    show_default=True,
    envvar="RAFTMQ_BACKUP_COPY_TIMEOUT",
    show_envvar=True,
    help="Time limit for each run of the copy command.",
)
@click.option("--wait", metavar="DURATION", help="Wait up to this long for a node to be ready.")
@click.option(
    "--retries",
    metavar="N",
    type=click.IntRange(0, 8),
    default=0,
    help="Retry a failed backup or copy up to N times, after 5 s, 15 s, 45 s and so on.",
)
@url_option
def backup(
    *,
    file: Path,
    verify: bool,
    every: str | None,
    job: str,
    keep: str,
    copy_command: str | None,
    copy_timeout: str,
    wait: str | None,
    retries: int,
    url: str,
) -> None:
    """Back up a running cluster to FILE, or verify an existing backup.

    The cluster stays available during the backup. FILE is created or replaced only once the backup
    is complete and verified. If --url lists several nodes, the backup continues when one of them
    fails. With security enabled, the admin role is required.

    If FILE is a directory, the command adds a dated file to it, and then deletes old ones.

    Use `raftmq restore` to create a new cluster from the file.
    """
    _check_options(file, verify)
    every_ms = 0 if every is None else _parse_interval_ms("--every", every)
    job = _setting("job", job, _parse_job) or ""
    count = _setting("keep", keep, _parse_count)
    copy_command = _setting("copy_command", copy_command, _parse_command)
    timeout_ms = _setting("copy_timeout", copy_timeout, _parse_interval_ms)
    timeout_s = timeout_ms / 1000 if timeout_ms else COPY_TIMEOUT_H * 3600
    deadline = 0.0 if wait is None else time.monotonic() + _parse_interval_ms("--wait", wait) / 1000
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as on Ctrl-C
    if verify:
        _create_or_verify(file, url, verify=True)
        return
    settings = click.get_current_context().ensure_object(LoadedSettings)
    if settings.misread:
        count = None  # the ignored setting may have been meant to keep more
    # Only the step is recorded, because a command or its errors can contain credentials.
    failure = "no file was written"
    try:
        new = _retry(retries, lambda: _create(file, url, job, count, deadline))
        if copy_command:
            failure = "the file was written, but its copy command failed"
            _retry(retries, lambda: copy_backup(new, copy_command, settings.others, timeout_s))
            echo(f"{new}: copied")
        if every_ms and settings.misread:
            # Checked last, because a backup with default settings is better than none.
            failure = "the file was written, but one of the job's settings was ignored"
            raise click.ClickException(f"{failure}: correct {settings.misread[0][0].where}")
    except Exception:  # an interruption, as by a reboot, is not a failure
        if every_ms:
            _record(url, RecordBackup(every_ms, failure, job, bool(copy_command)))
        raise
    _record(url, RecordBackup(every_ms, "", job, bool(copy_command)), retries)


def _check_options(file: Path, verify: bool) -> None:
    source_of = click.get_current_context().get_parameter_source
    typed = [name for name in _NOT_FOR_VERIFY if source_of(name) is ParameterSource.COMMANDLINE]
    if verify and typed:
        raise ConfigError(f"--verify cannot be combined with --{typed[0].replace('_', '-')}")
    if "keep" in typed and not os.path.isdir(file):
        raise ConfigError(f"--keep needs an existing directory, which {file} is not")


def _setting[T](name: str, text: str | None, parse: Callable[[str, str], T]) -> T | None:
    """Parse an option. A regular backup ignores an invalid variable, and fails only at its end."""
    context = click.get_current_context()
    try:
        return None if text is None else parse(f"--{name.replace('_', '-')}", text)
    except ConfigError as error:
        if context.get_parameter_source(name) is not ParameterSource.ENVIRONMENT:
            raise
        settings = context.ensure_object(LoadedSettings)
        variable = f"RAFTMQ_BACKUP_{name.upper()}"
        where = settings.places.get(variable, "environment")
        if context.params["every"] is None:
            raise ConfigError(f"{where}: {variable} is invalid: {error}") from error
        ignored = IgnoredSetting(variable, where, f"is ignored: {error}")
        settings.misread.append((ignored, ""))
        echo(f"raftmq: {warning_text(ignored, '')}", err=True)
        return None


def _parse_job(option: str, text: str) -> str:
    if fault := job_error(text):
        raise ConfigError(f"{option}: {fault}")
    return text


def _parse_count(option: str, text: str) -> int:
    with suppress(ValueError):
        if (count := int(text)) > 0:
            return count
    raise ConfigError(f"{option} must be a whole number of at least 1, without a unit")


def _parse_command(option: str, text: str) -> str:
    if not text.strip():
        raise ConfigError(f"{option} must not be empty")
    return text


def _parse_interval_ms(option: str, text: str) -> int:
    if text.strip()[-1:].isdigit():  # it would mean seconds
        raise ConfigError(f"{option} needs a unit, as in 6h or 1d")
    interval_ms = parse_duration_ms(option, text)
    if fault := interval_error(interval_ms):
        raise ConfigError(f"{option}: {fault}")
    return interval_ms


def _retry[T](retries: int, step: Callable[[], T]) -> T:
    for attempt in range(retries):
        try:
            return step()
        except click.ClickException as error:
            delay_s = FIRST_RETRY_S * 3**attempt
            echo(f"{error.format_message()}; retrying in {delay_s} s", err=True)
            time.sleep(delay_s)
    return step()


def _create(target: Path, url: str, job: str, keep: int | None, ready_deadline: float) -> Path:
    """Write a backup to a file or into a directory, and return its path."""
    wait_until_ready(url, ready_deadline)
    if not os.path.isdir(target):
        _create_or_verify(target, url, verify=False)
        return target
    directory = BackupDirectory(target, job or "raftmq")
    file = directory.next_file()
    _create_or_verify(file, url, verify=False, check_space=directory.check_space)
    if keep is None:
        echo("warning: no old backups were deleted, because a setting was ignored", err=True)
        return file
    try:
        for old in reversed(directory.expired(file, keep)):
            old.unlink(missing_ok=True)
            echo(f"{old}: deleted")
    except OSError as error:
        echo(f"warning: cannot delete old backups: {error}", err=True)
    return file


def _record(url: str, outcome: RecordBackup, retries: int = 0) -> None:
    def send() -> None:
        if why := record_outcome(url, outcome):
            what = "the failure" if outcome.failure else "the backup is complete, but it"
            raise click.ClickException(f"warning: {what} was not recorded in the cluster: {why}")

    try:
        _retry(retries, send)
    except click.ClickException as error:
        echo(error.message, err=True)


def _create_or_verify(
    file: Path, url: str, *, verify: bool, check_space: Callable[[], None] = lambda: None
) -> None:
    say = ProgressLine()
    try:
        if verify:
            _lower_priority()
            kept = verify_backup(file, say)
        else:
            kept = create_backup(
                NodeSource(url),
                file,
                say,
                before_writing=check_space,
                before_verifying=_lower_priority,
            )
    except OSError as error:
        done = "cannot read" if verify else "no backup was made: cannot write"
        raise click.ClickException(f"{done} {file}: {error.strerror or error}") from error
    except ConfigError:
        raise
    except RaftMQError as error:
        raise click.ClickException(f"{file}: {error}") from error
    finally:
        say.end()
    echo(format_summary(file, kept))


def _lower_priority() -> None:
    """Permanently lower this process's scheduling priority."""
    if hasattr(os, "nice"):  # not available on Windows
        os.nice(NICE)
