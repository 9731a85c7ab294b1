"""The steps of `raftmq uninstall`. Every check comes before the first change.

The settings are deleted after the data, and the record last. A second run after an interruption
therefore still finds both, and needs no check once the node has no settings to start with.
"""

import os
import re
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from broker.cli import contexts
from broker.cli.confirmation import confirm
from broker.cli.install.members import http_addresses, read_members
from broker.cli.progress import ProgressLine
from broker.cli.terminal import echo
from broker.config import variable
from broker.errors import ConfigError
from broker.installation import layout, systemd
from broker.installation.atomic_files import is_root
from broker.installation.changes import Changes, InstallRecord, read_record
from raftlog.store.environment import take_lock

LEAVING_S: Final = 120.0
_ROOT: Final = Path("/")
DATA: Final = _ROOT / layout.DATA
BACKUPS: Final = Path("/var/lib/raftmq-backup")
_UNITS: Final = [f"etc/systemd/system/{name}" for name in layout.UNITS]
_DROP_INS: Final = [  # of `systemctl edit` and `systemctl set-property`
    Path("/etc/systemd", directory, f"{name}.d")
    for directory in ("system", "system.control")
    for name in layout.UNITS
]
_FILES: Final = (
    *(layout.SETTINGS, *_UNITS, layout.SYSUSERS, layout.TMPFILES, *layout.PRIVATE_FILES),
    *(layout.CA, layout.CERTIFICATE, layout.FIRST_START, layout.RECORD),
)


def uninstall_node(
    *, delete_data: bool, delete_backups: bool, force: bool, dry_run: bool, yes: bool
) -> None:
    """Uninstall the node. Raise `ConfigError` if a check fails."""
    if not (is_root() and os.path.isdir("/run/systemd/system")):
        raise ConfigError("run this as root, on a machine that `raftmq install` has set up")
    with systemd.installation_lock():
        record = read_record(_ROOT)
        if record is None and any((_ROOT / name).exists() for name in (layout.SETTINGS, *_UNITS)):
            raise ConfigError(
                "`raftmq install` has not set up this node, so remove it by hand: see "
                "`raftmq manual installation#uninstall-a-node`"
            )
        installed = Changes(_ROOT, record) if record else None
        settings = installed.read_settings(layout.SETTINGS) if installed else {}
        stored = {DATA: delete_data, BACKUPS: delete_backups}
        for path in (path for path in stored if stored[path]):
            if volume := _missing_volume(path):
                raise ConfigError(
                    f"cannot delete everything in {path}, because {volume} is in /etc/fstab but is "
                    "not mounted: mount it, or remove that entry if the volume is gone"
                )
        if record is not None and settings and not force:
            _check_removed(record.node, http_addresses(settings))
        # While the units run, they can still write to an empty directory.
        emptied = [path for path in stored if stored[path] and (settings or _entries(path))]
        files = _installed_files(installed) if installed else []
        listed = ", ".join(map(str, [*files, *(f"everything in {path}" for path in emptied)]))
        if dry_run or not listed:
            echo(f"Would delete {listed}." if listed else "No node is installed here.")
        else:
            risk = "The node may still be a member, which its cluster then loses. " * force
            confirm(f"{risk}Delete {listed}?", yes=yes, alone=not (emptied or force))
            _delete(record, emptied, files)
            echo(f"Deleted {listed}.")
        kept = (path for path in stored if path not in emptied)
        for path in (path for path in kept if _entries(path) or _missing_volume(path)):
            option = "--delete-backups" if path == BACKUPS else "--delete-data"
            echo(f"Keeping {path}, which has task data and password hashes; {option} deletes it.")
        data = settings.get(variable("data_dir"), "")
        if data.startswith("/") and not Path(data).is_relative_to(DATA):
            echo(f"Keeping {data}, which has task data and password hashes; delete it yourself.")
        ours = {*files, _ROOT / layout.STATE}
        if others := [each for each in _entries(_ROOT / layout.DIRECTORY) if each not in ours]:
            echo(f"Keeping your own {', '.join(map(str, others))}.")
        if drop_ins := [each for directory in _DROP_INS for each in _entries(directory)]:
            names = ", ".join(map(str, drop_ins))
            echo(f"Keeping your own {names}, which systemd also applies to a later installation.")
        if files:
            echo("If this machine has a copy of the cluster file, delete that too.")


def _installed_files(installed: Changes) -> list[Path]:
    own = filter(installed.is_edited, (layout.CA, layout.CERTIFICATE, layout.KEY))
    kept = {_ROOT / name for name in own}
    return [path for name in _FILES if (path := _ROOT / name).exists() and path not in kept]


def _missing_volume(directory: Path) -> Path | None:
    """Return a mount point at, above or below a directory whose volume is not mounted."""
    directory = directory.resolve()
    expected = {path.resolve() for path in _mount_points(Path("/etc/fstab"))}
    for path in sorted(expected - _mount_points(Path("/proc/self/mounts"))):
        if directory.is_relative_to(path) or path.is_relative_to(directory):
            return path
    return None


def _mount_points(table: Path) -> set[Path]:
    """Return the mount points in a file with the format of fstab(5)."""
    lines = os.fsdecode(table.read_bytes()).splitlines() if table.exists() else []
    return {
        Path(re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), fields[1]))
        for fields in map(str.split, lines)
        if len(fields) > 1 and not fields[0].startswith("#") and fields[1].startswith("/")
    }


def _check_removed(node: str, addresses: list[str]) -> None:
    deadline, anyway = time.monotonic() + LEAVING_S, "To uninstall it anyway, add --force"
    with ProgressLine() as say:
        while True:
            try:
                states = {each.node: each.state for each in read_members(addresses).nodes}
            except ConfigError as error:
                raise ConfigError(
                    f"cannot check that {node} has been removed: {error}. {anyway}"
                ) from error
            if (state := states.get(node, "removed")) == "removed":
                return
            if state != "leaving":
                raise ConfigError(
                    f"{node} is still part of its cluster: run `raftmq cluster remove {node}` "
                    f"first. {anyway}"
                )
            if time.monotonic() > deadline:
                raise ConfigError(
                    f"{node} is still handing over its data: run this again once `raftmq cluster "
                    "members` shows it as removed"
                )
            say(f"waiting for {node} to hand over its data")
            time.sleep(1)


def _delete(record: InstallRecord | None, emptied: list[Path], files: list[Path]) -> None:
    for unit in reversed(layout.UNITS):
        if (_ROOT / "etc/systemd/system" / unit).exists():
            systemd.remove(unit)
    if DATA in emptied and DATA.is_dir():
        os.close(take_lock(DATA))  # a node may run under another supervisor
    for entry in (each for path in emptied for each in _entries(path)):  # it may be a mount point
        if entry.is_dir() and not entry.is_symlink():
            shutil.rmtree(entry)
        else:
            entry.unlink()
    if record is None:
        return
    path = Path(os.path.expanduser("~root"), ".config", "raftmq", "contexts.json")
    saved = contexts.read(path)
    if record.context and saved.urls.get(record.cluster) == record.context:
        del saved.urls[record.cluster]
        saved.current = saved.current if saved.current in saved.urls else ""
        contexts.write(saved, path)
    for file in files:
        if file == _ROOT / layout.RECORD:
            systemd.run("systemctl", "daemon-reload")
        file.unlink()
    for directory in (layout.STATE, layout.DIRECTORY):
        with suppress(OSError):  # it has the operator's own files
            (_ROOT / directory).rmdir()


def _entries(directory: Path) -> list[Path]:
    found = sorted(directory.iterdir()) if directory.is_dir() else []
    return [each for each in found if each.name != "lost+found"]
