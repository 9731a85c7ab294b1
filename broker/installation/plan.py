"""Decides what `raftmq install` writes, from the cluster file and what the machine already has."""

import socket
import stat
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from broker.config import PORT_MAX, variable
from broker.errors import ConfigError
from broker.installation import layout
from broker.installation.certificates import (
    KeyPair,
    certificate_fault,
    issue_certificate,
    load_pair,
)
from broker.installation.changes import Changes, InstallRecord, read_record
from broker.installation.cluster_file import ClusterFile, NodeEntry
from broker.installation.hosts import is_own_address, resolve
from broker.server.joining import stored_owner
from raftlog.store.peek import is_new

START_OVER: Final = "To remove it, see `raftmq manual installation#uninstall-a-node`"
EDIT_HOSTS: Final = "see `raftmq manual installation#edit-the-cluster-file`"


@dataclass(frozen=True, slots=True)
class Request:
    """The options of one installation."""

    root: Path | None = None  #: None for the running system
    node_id: str | None = None
    new: bool = False
    renew: bool = False
    certificate_days: int | None = None
    backup: Path | None = None
    cluster_id: str | None = None


class Plan:
    """The installation of one node. Planning changes nothing, and raises `ConfigError`."""

    def __init__(self, cluster: ClusterFile, request: Request) -> None:
        self.cluster, self.request = cluster, request
        self.root = request.root or Path("/")
        record = read_record(self.root)
        self.is_first = record is None
        self._addresses = self._resolve_hosts()
        if record is not None:
            self._check_record(record)
        self.node = node = self._find_node(record.node if record else request.node_id)
        self.others = [each for each in cluster.nodes if each != node]
        self.has_started = (self.root / layout.FIRST_START).exists()
        record = record or InstallRecord(cluster=cluster.name, node=node.id)
        self.has_moved = record.address not in ("", node.address)
        record = replace(record, revision=cluster.revision, address=node.address)
        self.changes = Changes(self.root, record)
        #: Behind NAT, a machine may not reach the address by which others know it.
        self.own_host = node.host if request.root or self._is_own(node) else "127.0.0.1"
        self.admin_url = layout.admin_url(cluster, node, self.own_host)
        self.data_dir = self.root / (self.setting("data_dir") or layout.DATA).lstrip("/")
        self.has_data = not is_new(self.data_dir)
        self._check_data()
        self._check_readable()
        exists = self.has_data or self.has_started or request.backup or cluster.has_grown
        #: Whether the node may create the cluster when it starts.
        self.founds = (request.new or record.may_found) and not exists

    def setting(self, field: str) -> str:
        """Return one of the node's settings, including any local edit."""
        return self.changes.read_settings(layout.SETTINGS).get(variable(field), "")

    def port(self, field: str) -> int:
        """Return the value of a port setting."""
        with suppress(ValueError):
            if 0 < (port := int(self.setting(field) or getattr(self.node, field))) <= PORT_MAX:
                return port
        raise ConfigError(f"{self.root / layout.SETTINGS}: {variable(field)} is not a port")

    def add_files(self, units: Mapping[str, str], program: str) -> None:
        """Plan all files, given the shipped units and the path of the `raftmq` command."""
        cluster, changes = self.cluster, self.changes
        may_found = changes.record.may_found if self.has_started else self.founds
        changes.record = replace(changes.record, may_found=may_found)
        addresses = (each for found in self._addresses.values() for each in found)
        has_ipv6 = any(":" in each for each in addresses) and socket.has_dualstack_ipv6()
        settings = layout.node_settings(cluster, self.node, has_ipv6=has_ipv6, may_found=may_found)
        for name, text in cluster.shared_files().items():
            path = f"{layout.DIRECTORY}/{name}"
            changes.put_file(path, text, replaces=False if path in layout.SHARED_SECRETS else None)
        self._add_certificate()
        changes.put_settings(layout.SETTINGS, settings)
        job = {"RAFTMQ_URL": self.admin_url, "RAFTMQ_BACKUP_JOB": self.node.id}
        changes.put_settings(layout.BACKUP_SETTINGS, job)
        is_adopted = self.has_data and self.has_started  # only the record is missing
        system = layout.system_files(units, program)
        for path, text in system.items():
            changes.put_file(path, text)
        identity = (*layout.IDENTITY, *(f"/{path}" for path in (*layout.SHARED_SECRETS, *system)))
        foreign = [each for each in changes.kept if each in identity]
        if self.is_first and foreign and not is_adopted:
            raise ConfigError(
                f"this machine has another installation, which differs in {', '.join(foreign)}. "
                f"{START_OVER}"
            )

    def _add_certificate(self) -> None:
        changes, cas = self.changes, self.cluster.cas
        names = [self.node.host, *self.cluster.aliases]
        days = self.request.certificate_days or changes.record.certificate_days
        pair = KeyPair(changes.read(layout.CERTIFICATE) or "", changes.read(layout.KEY) or "")
        is_complete = _is_complete(pair)
        why = certificate_fault(pair.certificate.encode(), cas, names) if is_complete else "missing"
        is_edited = changes.is_edited(layout.CERTIFICATE) or changes.is_edited(layout.KEY)
        if self.request.renew or not (is_complete or is_edited):
            self._check_trusted(cas[-1])
            pair = issue_certificate(cas[-1], names, days)
        elif days != changes.record.certificate_days:
            raise ConfigError("the node has a certificate: to change its lifetime, add --renew")
        elif why and is_edited:
            changes.kept[f"/{layout.CERTIFICATE}"] = ""
            return
        elif why:
            raise ConfigError(f"the certificate must be replaced, because {why}: add --renew")
        changes.record = replace(changes.record, certificate_days=days)
        changes.put_file(layout.KEY, pair.key, replaces=True)
        changes.put_file(layout.CERTIFICATE, pair.certificate, replaces=True)

    def _check_trusted(self, ca: KeyPair) -> None:
        """Reject a CA that this machine, and so probably its peers, does not trust yet."""
        if ca.certificate not in (self.changes.read(layout.CA) or ""):
            raise ConfigError(
                f"/{layout.CA} does not have the cluster file's CA, so a certificate from it "
                "would be rejected. See `raftmq manual security#use-your-own-ca`"
            )
        installed = self.root / layout.CA
        if installed.exists() and ca.certificate.encode() not in installed.read_bytes():
            raise ConfigError(
                "the new CA has not been distributed: follow `raftmq manual "
                "security#change-the-ca`. To switch anyway, with an outage until all nodes and "
                f"URLs have it, delete /{layout.CA}"
            )

    def _resolve_hosts(self) -> dict[str, list[str]]:
        """Return each node's addresses. With --node-id, another machine's name may be unknown."""
        found: dict[str, list[str]] = {}
        for node in self.cluster.nodes:
            try:
                found[node.id] = resolve(node.host)
            except ConfigError as error:
                found[node.id] = []
                given = self.request.node_id
                if self.is_first and (not given or (given == node.id and not self.request.root)):
                    raise ConfigError(
                        f"{error}. If it is mistyped, {EDIT_HOSTS}. If it is another machine that "
                        "does not exist now, pass this one's --node-id"
                    ) from error
        return found

    def _is_own(self, node: NodeEntry) -> bool:
        return any(map(is_own_address, self._addresses[node.id]))

    def _find_node(self, id: str | None) -> NodeEntry:
        nodes = self.cluster.nodes
        own, known = [each for each in nodes if self._is_own(each)], ", ".join(map(str, nodes))
        if id is None:
            if len(own) == 1:
                return own[0]
            raise ConfigError(
                f"{'more than one' if own else 'none'} of {known} has an address of this machine. "
                f"If a host is mistyped, {EDIT_HOSTS}. For a new machine, run `raftmq init --add`. "
                "Otherwise, as behind NAT, pass --node-id"
            )
        node = next((each for each in nodes if each.id == id), None)
        if node is None:
            advice = "" if self.is_first else ". If it was removed, run `raftmq uninstall`"
            raise ConfigError(f"the cluster file has no node {id!r}, only {known}{advice}")
        if own and node not in own and not self.request.root:
            raise ConfigError(f"this machine has the address of {own[0]}, not that of {node}")
        return node

    def _check_record(self, record: InstallRecord) -> None:
        if record.cluster != self.cluster.name or self.request.node_id not in (None, record.node):
            raise ConfigError(
                f"this machine is already node {record.node} of cluster '{record.cluster}'. "
                f"{START_OVER}"
            )
        if record.revision > self.cluster.revision:
            raise ConfigError(
                f"this copy of the cluster file has revision {self.cluster.revision}, but the "
                f"machine was installed from revision {record.revision}: use the latest copy"
            )

    def _check_readable(self) -> None:
        """Reject what the operator has prepared, if the service's new user could not read it."""
        for name in (layout.SETTINGS, layout.DIRECTORY, layout.CA, layout.CERTIFICATE):
            path = self.root / name
            is_prepared = self.is_first and not self.has_started and path.exists()
            if is_prepared and not path.stat().st_mode & stat.S_IROTH:
                raise ConfigError(
                    f"the node could not read {path}. Unless it has another installation's "
                    f"secrets, run `chmod a+rX {path}`"
                )

    def _check_data(self) -> None:
        """Reject data, unless it is this node's, as on a volume that has outlived its machine."""
        owner = stored_owner(self.data_dir)
        if owner is None or owner.charter is None:
            if not (self.has_data and self.is_first):
                return
            whose = "an unknown node"
        elif (owner.node, owner.charter.name) != (self.node.id, self.cluster.name):
            whose = f"node {owner.node} of cluster '{owner.charter.name}'"
        elif self.is_first and self.request.new:
            raise ConfigError(f"{self.data_dir} already has this node's data: omit --new to use it")
        else:
            return
        raise ConfigError(f"{self.data_dir} already has the data of {whose}. {START_OVER}")


def _is_complete(pair: KeyPair) -> bool:
    """Return False if a file is missing, or a renewal was interrupted between the two."""
    try:
        load_pair(pair)
    except ValueError:
        return False
    return True
