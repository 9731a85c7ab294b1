"""The steps of an installation. Every check comes before the first change."""

import os
import stat
from contextlib import nullcontext
from pathlib import Path

from msgspec.structs import replace

from broker.cli import contexts
from broker.cli.commands.manual import files as shipped_files
from broker.cli.dev.local_cluster import port_is_free
from broker.cli.install.members import listening
from broker.cli.install.peer_checks import check_peers
from broker.cli.install.readiness import await_node, is_waiting
from broker.cli.install.restore import plan_restore, restore_data
from broker.cli.settings.env_file import COPY_COMMAND
from broker.cli.terminal import echo
from broker.config import PORTS
from broker.errors import ConfigError
from broker.installation import layout, systemd
from broker.installation.cluster_file import read_cluster_file
from broker.installation.plan import EDIT_HOSTS, Plan, Request


def install_node(file: Path, request: Request, *, dry_run: bool) -> None:
    """Install the node. Raise `ConfigError` if a check fails."""
    cluster, backup = read_cluster_file(file), request.backup
    is_live = not (dry_run or request.root)
    if is_live:
        systemd.check_system()
    with systemd.installation_lock() if is_live else nullcontext():
        plan = Plan(cluster, request)
        program = systemd.find_program(plan.root)
        if backup:
            plan_restore(plan, backup, request.cluster_id)
        shipped = shipped_files()
        units = {name: shipped[f"deploy/{name}"].read_text("utf-8") for name in layout.UNITS}
        plan.add_files(units, program)
        if is_live:
            systemd.check_program(program)
            _check_ports(plan)
            check_peers(plan)
            if not (backup or plan.founds or plan.has_data):
                _check_cluster_exists(plan)
        saved = None if dry_run else contexts.read(_contexts_path(plan))
        for name, value in plan.changes.kept.items():
            echo(f"Keeping this machine's own {name}{value and f', instead of {value}'}.")
        if request.new and not (plan.founds or plan.has_data):
            echo("The cluster has existed before, so despite --new, the node only joins it.")
        if saved is None:
            _show(plan)
            return
        plan.changes.apply()
        done = "Installed" if plan.changes.files else "No file has changed for"
        echo(f"{done} node {plan.node} of cluster '{cluster.name}' in {plan.root / 'etc'}.")
        if plan.changes.files and not plan.is_first:
            echo(f"Updated {', '.join(f'/{name}' for name in plan.changes.files)}.")
        _save_context(plan, saved)
        if not is_live:
            start = ("systemctl enable --now", layout.SERVICE, layout.BACKUP_TIMER)
            echo("To start it, run as root on that system:\n")
            echo("\n".join(f"    {' '.join(each)}" for each in (*systemd.PREPARE, start)))
            return
        _start(plan, program, file, backup)
        is_forming = bool(backup or plan.founds or (request.new and plan.has_data))
        await_node(plan, expects_others=is_forming and not plan.changes.record.was_ready)
        _print_advice(plan, file)


def _check_ports(plan: Plan) -> None:
    if systemd.is_active():
        if plan.is_first and not plan.has_data:
            raise ConfigError(f"{layout.SERVICE} is already running, from another installation")
        if plan.has_moved:
            raise ConfigError(
                "the node's address has changed, so run `systemctl stop raftmq` first. In a "
                f"cluster, check that with `raftmq cluster check-stop {plan.node.id}`"
            )
        return
    for field in PORTS:
        host = plan.setting(field.replace("port", "host")).strip("[]") or "127.0.0.1"
        if not port_is_free(host, port := plan.port(field)):
            raise ConfigError(
                f"port {port} is in use: stop the process that `ss -ltnp` shows. To give the node "
                f"other ports instead, {EDIT_HOSTS}"
            )


def _check_cluster_exists(plan: Plan) -> None:
    """Reject a node that would wait forever for its data."""
    # Machines that have booted without their volumes listen too.
    if any(not (plan.has_started and is_waiting(each)) for each in listening(plan.others)):
        return
    why = "the cluster has no other node"
    if peers := ", ".join(each.peer_address for each in plan.others):
        why = f"no node at {peers} can provide it: check those nodes and the firewall"
    if plan.has_started:
        why += ". This node has run before, so check that its volume is mounted"
        new = "see `raftmq manual installation#uninstall-a-node`"
    elif plan.cluster.has_grown:
        new = "use --new with a new file from `raftmq init`, because this one's cluster existed"
    else:
        new = "add --new"
    raise ConfigError(
        f"{plan.data_dir} has no data, and {why}. If all data is lost, use --restore. To create an "
        f"empty cluster, {new}"
    )


def _show(plan: Plan) -> None:
    changes = plan.changes
    for name, text in changes.files.items():
        echo(f"--- {plan.root / name} (mode {changes.mode(name):o})")
        if name in (layout.SETTINGS, layout.BACKUP_SETTINGS):  # local lines may have secrets
            echo(changes.new_lines[name])
        else:
            echo("(secret)\n" if name in layout.PRIVATE_FILES else text)
    echo(f"Would write {len(changes.files)} files for node {plan.node}; nothing was changed.")


def _contexts_path(plan: Plan) -> Path:
    """Return root's file, even if sudo has kept the caller's home directory."""
    home = "root" if plan.request.root else os.path.expanduser("~root")
    return plan.root / home / ".config" / "raftmq" / "contexts.json"


def _save_context(plan: Plan, saved: contexts.Contexts) -> None:
    name, record = plan.cluster.name, plan.changes.record
    # An uninstalled node's context would lead a restore drill to the nodes of production.
    is_ours = not record.context or saved.urls.get(name, "") in ("", record.context)
    if is_ours and saved.urls.get(name) != plan.admin_url:
        saved.urls[name] = plan.admin_url
        saved.current = (record.context and saved.current) or name
        contexts.write(saved, _contexts_path(plan))
    plan.changes.save_record(replace(record, context=plan.admin_url))
    if saved.current != name:
        echo(f"Commands use another context. To change that, run `raftmq context use {name}`.")


def _start(plan: Plan, program: str, file: Path, backup: Path | None) -> None:
    changes = plan.changes
    for command in systemd.PREPARE:
        systemd.run(*command)
    if not plan.has_data:
        systemd.run("systemctl", "stop", layout.SERVICE)  # it may wait with other settings
    elif systemd.is_active() and any(
        name == layout.SETTINGS or name.endswith(layout.SERVICE) for name in changes.files
    ):
        echo(
            "The new settings apply at the next restart: `raftmq manual cluster#restart-nodes`. "
            "A new list of nodes needs none."
        )
    if backup:
        restore_data(plan, program, file, backup)
    if not (changes.record.is_enabled and plan.has_data):
        systemd.run("systemctl", "enable", layout.SERVICE)
    if not changes.record.is_enabled:
        systemd.run("systemctl", "enable", "--now", layout.BACKUP_TIMER)
        changes.save_record(replace(changes.record, is_enabled=True))
    systemd.run("systemctl", "start", layout.SERVICE)


def _print_advice(plan: Plan, file: Path) -> None:
    if not systemd.is_active(layout.BACKUP_TIMER):
        echo(f"warning: this machine takes no backups, because {layout.BACKUP_TIMER} is stopped")
    elif not plan.changes.read_settings(layout.BACKUP_SETTINGS).get(COPY_COMMAND):
        echo(
            "Nightly backups go to /var/lib/raftmq-backup, and are lost with this machine until "
            "you follow `raftmq manual backup#copy-backups-off-the-machines`."
        )
    if file.is_file():
        if file.stat().st_mode & stat.S_IROTH:
            echo(f"warning: the permissions of {file} let other users read it", err=True)
        echo(f"Keep {file} safe elsewhere, and remove it from this machine: it has the CA's key.")
