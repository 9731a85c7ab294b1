"""`raftmq install --restore`, which runs `raftmq restore` before the node's first start.

Each restore gets a random cluster ID, so that no survivor of an earlier one can take part. The ID
also identifies the backup, because every machine has its own files and all must use the same one.
"""

import secrets
import subprocess
from hashlib import sha256
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from broker.actions.shell_words import quoted
from broker.backup.create import verify_backup
from broker.backup.file_format import Backup
from broker.cli.commands.restore import CLUSTER_ID_BYTES
from broker.cli.install.members import listening
from broker.cli.progress import ProgressLine
from broker.cli.terminal import echo
from broker.config import Config, variable
from broker.errors import ConfigError, RaftMQError
from broker.installation import layout, systemd
from broker.installation.plan import Plan

RANDOM_DIGITS: Final = 10


def plan_restore(plan: Plan, backup: Path, cluster_id: str | None) -> None:
    """Verify the backup and add the restore to the plan. Raise `ConfigError`."""
    try:
        with ProgressLine() as say, Backup(backup) as opened:
            verify_backup(backup, say)
            header, taken_ms = opened.header, opened.end.until_ms
    except RaftMQError as error:
        raise ConfigError(f"{backup}: {error}") from error
    earlier = plan.changes.record.restore_id
    if cluster_id is not None and cluster_id != _complete_id(cluster_id, taken_ms):
        raise ConfigError(
            f"--cluster-id is mistyped, or {backup} is not the first machine's backup"
        )
    if plan.has_data:
        if earlier != _complete_id(cluster_id or earlier, taken_ms):
            raise ConfigError(
                f"{plan.data_dir} already has data. To replace it, see `raftmq manual "
                "backup#restore-a-backup`"
            )
        return
    if cluster_id == earlier and plan.changes.record.is_restored:
        raise ConfigError(
            f"this node was restored with that ID before, but {plan.data_dir} has no data. Mount "
            "its volume, or omit --restore to copy the current data from the other nodes"
        )
    first = plan.cluster.nodes[0]
    if cluster_id is None and plan.node != first:  # or parallel runs would each draw an ID
        raise ConfigError(f"restore {first} first, and pass the --cluster-id that it prints")
    if cluster_id is None and (running := listening(plan.others)):
        raise ConfigError(
            f"{running[0]} is running. To copy the data from a working cluster, omit --restore. "
            "Otherwise, stop all nodes first"
        )
    if header.cluster != plan.cluster.name:
        echo(
            f"warning: the backup has the passwords of another cluster, '{header.cluster}', so "
            "those in the cluster file and its URL do not work",
            err=True,
        )
    if str(header.shards) != (plan.setting("shards") or str(Config().shards)):
        plan.changes.put_settings(layout.SETTINGS, {variable("shards"): str(header.shards)})
    id = _complete_id(cluster_id or secrets.token_hex(CLUSTER_ID_BYTES), taken_ms)
    plan.changes.record = replace(
        plan.changes.record, restore_id=id, is_restored=False, was_ready=False
    )


def restore_data(plan: Plan, program: str, file: Path, backup: Path) -> None:
    """Write the data directory, with the installed settings."""
    id = plan.changes.record.restore_id
    if plan.has_data:
        echo(f"{backup} has been restored here before, so the node keeps its current data.")
    else:
        command = [program, "restore", f"--cluster-id={id}"]
        settings = {"RAFTMQ_ENV_FILE": f"/{layout.SETTINGS}"}
        if subprocess.call([*command, backup.absolute()], env=settings, umask=0o077):
            raise systemd.InstallationFailed("the backup was not restored")
    if not systemd.is_active():
        systemd.run("chown", "-R", f"{layout.USER}:", f"{plan.data_dir}/")
    plan.changes.save_record(replace(plan.changes.record, is_restored=True))
    if plan.request.cluster_id is None and (others := [each.host for each in plan.others]):
        command = ["raftmq", "install", file.name, "--restore", backup.name, "--cluster-id", id]
        line = " ".join(map(quoted, command))
        echo(f"\nOn {', '.join(others)}, with the same backup, run:\n\n    {line}\n")


def _complete_id(start: str, taken_ms: int) -> str:
    random = start[:RANDOM_DIGITS]
    return (random + sha256(f"{random}{taken_ms}".encode()).hexdigest())[: 2 * CLUSTER_ID_BYTES]
