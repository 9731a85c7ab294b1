"""Waits for an installed node, so that success means that it serves or only lacks its peers."""

import time
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from broker.actions.nodes import AddNode
from broker.actions.shell_words import quoted
from broker.cli.http_client import error_text, fetch, waiting_reason
from broker.cli.install.members import TRUST, admin_login, connection_faults, listening
from broker.cli.node_requests import RESPONSE_TIMEOUT_S
from broker.cli.progress import ProgressLine, progress_hidden
from broker.cli.terminal import echo
from broker.config import WILDCARDS, join_address
from broker.errors import ConfigError
from broker.installation import layout, systemd
from broker.installation.cluster_file import NodeEntry
from broker.installation.plan import Plan
from broker.installation.systemd import InstallationFailed
from broker.version import __version__
from broker.wire.access import ADMIN_NAME, APP_NAME
from broker.wire.status import decode_cluster, decode_status

READY_S: Final = 120.0
POLL_S: Final = 0.5
REJECTED_LOGINS_MAX: Final = 6
"""A new node can be ready a moment before it has the cluster's users."""


def is_waiting(node: NodeEntry) -> bool:
    """Return whether a node reports that it has no usable data."""
    with suppress(OSError, ConfigError):
        address = join_address(node.host, node.http_port)
        return bool(waiting_reason(*_fetch_anonymously(address, "/status")))
    return False


def _fetch_anonymously(address: str, path: str) -> tuple[int, bytes]:
    return fetch(f"https://{address}", path, trust=TRUST, login=("", b""))


def await_node(plan: Plan, *, expects_others: bool) -> None:
    """Wait until the node is a ready member, and report its state. Raise `InstallationFailed`.

    With `expects_others`, it is enough that the node runs while others are not installed yet.
    """
    probe, deadline = _Probe(plan), time.monotonic() + READY_S
    with ProgressLine() as say:
        while why := probe.check():
            say(f"waiting for node {plan.node.id}: {why}")
            if not systemd.is_active():
                raise InstallationFailed(f"the node has exited. Its log:\n{systemd.recent_log()}")
            if expects_others and probe.lacks_peers():
                break
            if time.monotonic() > deadline:
                raise InstallationFailed(
                    f"the node keeps running, but after {READY_S:.0f} s, {why}. Its log:\n"
                    f"{systemd.recent_log()}"
                )
            time.sleep(POLL_S)
    if why:
        echo("The node is running, and waits for the other nodes. The cluster is not ready yet.")
    else:
        plan.changes.save_record(replace(plan.changes.record, was_ready=True))
        if not plan.has_data and probe.rejects_application():
            echo(
                "warning: the cluster rejects the login in the cluster file's URL. To set its "
                f"password again, see `raftmq user password {APP_NAME} --help`",
                err=True,
            )
        dashboard = join_address(plan.node.host, plan.port("http_port"))
        echo(
            f"The node is ready. Try `raftmq status`, or https://{dashboard}/ as '{ADMIN_NAME}' "
            f"with the password in /{layout.ADMIN_PASSWORD}."
        )
    for node, fault in connection_faults(plan.others).items():
        if node.id in probe.removed:
            fix = f"raftmq init --remove {quoted(node.id)}"
            echo(f"{node} was removed: run `{fix}`, or install it again.")
        elif fault:
            echo(f"{node} {fault}.")
    if not why and (version := probe.version()) not in ("", __version__):
        check = f"raftmq cluster check-stop {plan.node.id} --wait 5m && " * (len(plan.others) > 1)
        echo(
            f"\nThe node still runs {version}, but this package is {__version__}. To switch to "
            f"it, run this on one machine at a time:\n\n    {check}systemctl restart raftmq\n"
        )


class _Probe:
    """Asks the node for its state, and registers it if it was added to the cluster file."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        host = plan.setting("http_host").strip("[]")
        self._own = join_address(
            plan.own_host if host in WILDCARDS else host, plan.port("http_port")
        )
        self._login = admin_login()
        self._rejected_logins = 0
        self._is_up = False
        self.removed: set[str] = set()  #: IDs, once the node is ready
        self._may_be_unknown = not (plan.has_data or plan.founds)

    def check(self) -> str:
        """Return why the node is not a ready member yet, or ""."""
        try:
            code, _ = _fetch_anonymously(self._own, "/ready")
            self._is_up = True
            if code != 200:
                return self._register() or "it is not ready"
            members = decode_cluster(self._request(self._own, "/cluster/members"))
        except OSError as error:
            return self._register() or f"it does not respond ({error})"
        self.removed = {each.node for each in members.nodes if each.state == "removed"}
        own = next((each for each in members.nodes if each.node == self._plan.node.id), None)
        is_member = own is not None and own.state == "member"
        is_done = is_member and (members.settled or self._plan.has_data or self._plan.founds)
        return "" if is_done else "it is still copying data; see `raftmq cluster members`"

    def lacks_peers(self) -> bool:
        """Return whether the node runs with data, and too many others do not run for a quorum."""
        plan = self._plan
        if not (self._is_up and (plan.root / layout.FIRST_START).exists()):
            return False
        others = plan.others
        # With three replicas, any two missing nodes can be the majority of a shard.
        return len(others) - len(listening(others)) > (1 if len(others) > 1 else 0)

    def version(self) -> str:
        """Return the running node's version, or "" if it has just stopped responding."""
        with suppress(OSError):
            return decode_status(self._request(self._own, "/status")).version
        return ""

    def rejects_application(self) -> bool:
        login = APP_NAME, self._plan.cluster.app_password.encode()
        url = f"https://{self._own}"
        return fetch(url, "/me", RESPONSE_TIMEOUT_S, trust=TRUST, login=login)[0] == 401

    def _register(self) -> str:
        """Add the node to the cluster unless it is a member. Return why that has failed, or ""."""
        node, why = self._plan.node, ""
        for other in listening(self._plan.others) if self._may_be_unknown else ():
            address = join_address(other.host, other.http_port)
            try:
                if _fetch_anonymously(address, "/ready")[0] != 200:
                    why = "the other nodes are not ready"
                    why += "" if self._plan.request.new else ". For a new cluster, add --new"
                    continue
                members = decode_cluster(self._request(address, "/cluster/members")).nodes
                if not any(each.node == node.id and each.state != "removed" for each in members):
                    change = AddNode(node=node.id, address=node.peer_address, promote=True)
                    self._request(address, change.path, msgspec.json.encode(change.request()))
                    with progress_hidden():
                        echo(f"Added {node} to the cluster's members.")
            except OSError as error:
                why = (
                    f"it could not be registered at {address} ({error}). If it is new, run "
                    f"`raftmq cluster add {node.id} {node.peer_address} --promote` on {other.host}"
                )
            else:
                self._may_be_unknown = False
                return ""
        return why

    def _request(self, address: str, path: str, body: bytes | None = None) -> bytes:
        """Send a request as the admin. Raise `OSError` if a later one may succeed."""
        url = f"https://{address}"
        code, answer = fetch(url, path, RESPONSE_TIMEOUT_S, body, trust=TRUST, login=self._login)
        self._rejected_logins += code in (401, 403, 429)
        if self._rejected_logins > REJECTED_LOGINS_MAX:
            which = "backup's" if self._plan.request.backup else "current"
            raise InstallationFailed(
                f"the node is running, but the cluster rejects /{layout.ADMIN_PASSWORD}, which "
                f"backups and commands use. Write the {which} password of 'admin' to that file. "
                "Or, to make the file's password valid, add RAFTMQ_RESET_ADMIN=1 to "
                f"/{layout.SETTINGS}, restart the node, and remove that line."
            )
        if code != 200:
            raise OSError(error_text(code, answer))
        return answer
