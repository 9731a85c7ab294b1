"""Scenarios for a node that first ran on loopback.

    python -m tests.end_to_end.security.exposed_node SCENARIO FOLDER

They run in a network namespace in which connections to `REMOTE` come from `SOURCE`. Those to
`SOURCE` come from the node's own address, as they would through a proxy on its machine.
"""

import json
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from base64 import b64encode
from pathlib import Path

import pytest

from broker.client import Client
from broker.config import Config
from broker.errors import AccessRefused
from broker.server.exposure import GUARDED, check_exposure
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import QUICK_ELECTION, Cluster, ClusterNode, eventually
from tests.support.warm_start import Starter
from tests.upgrade.earlier import MixedVersionCluster

REMOTE, SOURCE = "192.0.2.1", "192.0.2.2"
NETWORK = f"""
ip link set lo up && ip address add {REMOTE}/32 dev lo && ip address add {SOURCE}/32 dev lo &&
ip route replace local {REMOTE} dev lo src {SOURCE} table local && exec "$@"
"""


class Server(MixedVersionCluster):
    """A single node. It runs the code in `FOLDER/earlier`, if any, until it is upgraded."""

    def __init__(self, folder: Path) -> None:
        code = folder / "earlier"
        super().__init__(folder, code, nodes=1, **QUICK_ELECTION)
        if not code.exists():
            self.earlier.clear()
        self._defaults = {}  # lets a peer try to join
        self.first = self.nodes[0]
        self.trust = Authority(folder / "ca").issue("node", "127.0.0.1", REMOTE)
        self.is_exposed = False

    def arguments(self, node):
        words = super().arguments(node)
        if self.is_exposed and node is self.first:
            return ["0.0.0.0" if word == "127.0.0.1" else word for word in words]
        return words

    def restart_exposed(self, **settings: str) -> None:
        self._expose(settings)
        self.restart(self.first)
        self.wait_ready()

    def assert_exposure_refused(self, **settings: str) -> None:
        self._expose(settings)
        assert "would lock out" in refusal_of(self, self.first)

    def _expose(self, settings: dict[str, str]) -> None:
        if self.first in self.running:
            self.terminate(self.first)
        self.is_exposed = True
        self.settings = {**QUICK_ELECTION, **secured_by(self.trust), **settings}
        self.settings["RAFTMQ_HOLD_UPGRADES"] = "1"

    def remote_url(self, user: str = "") -> str:
        place = f"{REMOTE}:{self.first.port}//"
        if user:
            return f"raftmqs://{user}:{PASSWORD}@{place}?ca={self.trust.ca}"
        return f"raftmq://{place}"

    def get(
        self,
        path: str,
        user: str = "",
        scheme: str = "https",
        host: str = REMOTE,
        password: str = PASSWORD,
    ) -> tuple[int, bytes]:
        """Send a remote HTTP request."""
        login = {"Authorization": f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}"}
        url = f"{scheme}://{host}:{self.first.http_port}{path}"
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}),
            urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.trust.ca)),
        )
        try:
            request = urllib.request.Request(url, headers=login if user else {})
            with opener.open(request, timeout=30) as response:
                return response.status, response.read()
        except urllib.error.HTTPError as error:
            return error.code, error.read()

    def severities(self) -> list[str]:
        findings = json.loads(self.first.http("/overview", 30)[1])["findings"]
        return [each["severity"] for each in findings if each["name"] == "RaftMQOpenToEverybody"]

    def assert_closed(self) -> None:
        with (
            pytest.raises(AccessRefused, match="requires TLS"),
            Client(self.remote_url()) as client,
        ):
            client.users()
        assert self.get("/users", scheme="http")[0] == 403
        assert self.get("/users")[0] == 401
        assert [self.get(path, scheme="http")[0] for path in ("/health", "/ready")] == [200, 200]
        eventually(lambda: not self.severities(), 30, "no warning")

    def assert_open(self) -> None:
        with Client(self.remote_url()) as client:
            assert client.security().required_by == []
        assert self.get("/users", scheme="http")[0] == 200
        assert self.severities() == ["warning"]

    def check(self) -> str:
        """Return what `raftmq node --check` reports about access to the node."""
        files = dict.fromkeys(("tls_cert", "cluster_secret_file", "admin_password_file"), "unread")
        data_dir = str(self.first.data_dir)
        return check_exposure(Config(host=REMOTE, data_dir=data_dir, **files))

    def security(self, command: str) -> str:
        return raftmq("security", command, "--url", self.remote_url("admin"))


def refusal_of(cluster: Cluster, node: ClusterNode) -> str:
    """Start a node that must exit with 2 and leave its data unchanged, and return its error."""

    def contents() -> dict[Path, bytes]:
        return {each: each.read_bytes() for each in node.data_dir.rglob("*") if each.is_file()}

    before = contents()
    cluster.restart(node)
    assert node.process.wait(60) == 2
    assert contents() == before
    return node.log().splitlines()[-1]


def raftmq(*words: str | Path) -> str:
    return subprocess.check_output([sys.executable, "-m", "broker.cli", *words], text=True)


def exposed_later(server: Server) -> None:
    server.restart_exposed()
    eventually(lambda: b'"admin"' in server.first.http("/users")[1], 30, "the first user")
    server.assert_closed()
    assert GUARDED in server.first.log() and server.check() == GUARDED
    assert "anyone who can reach" not in server.first.log()

    with Client(f"raftmq://{server.first.address}/hr") as local:
        local.declare_queue("salaries")
        local.add_user("shop", password=PASSWORD, grants={"/": "app"})
    with Client(server.remote_url("shop")) as shop:
        shop.declare_queue("orders")
        with pytest.raises(AccessRefused, match="admin role"):
            shop.users()
    assert [server.get("/users", user)[0] for user in ("shop", "admin")] == [403, 200]
    for host, scheme in ((REMOTE, "https"), (SOURCE, "http")):
        codes = [server.get("/users", "admin", scheme, host, each)[0] for each in ("no", PASSWORD)]
        assert codes == [401, 200]
    queues = server.get("/queues", "shop")[1]
    assert b"orders" in queues and b"salaries" not in queues

    settings = dict(server.settings)
    server.settings.clear()
    server.restart(peer := server.join("n2"))
    eventually(lambda: "does not use TLS" in server.first.log(), 60, "the peer's rejection")
    server.kill(peer)
    server.settings.update(settings)

    server.restart_exposed(RAFTMQ_ALLOW_ANONYMOUS="1")
    server.assert_open()
    server.assert_exposure_refused(RAFTMQ_REQUIRE_SECURITY="1")
    server.restart_exposed(RAFTMQ_ALLOW_ANONYMOUS="1")
    server.security("on")
    server.restart_exposed()
    assert "only remote clients of n1 must log in" in server.security("off")
    server.assert_closed()

    backup, restored = server.directory / "backup", server.directory / "restored"
    raftmq("backup", backup, "--url", server.url)
    server.first.data_dir = restored
    raftmq("restore", backup, "--data-dir", restored, "--shards", str(server.shards))
    assert server.check() == GUARDED


def guarded_before_upgrade(server: Server) -> None:
    server.restart_exposed(RAFTMQ_REQUIRE_SECURITY="1")
    server.earlier.clear()
    server.restart_exposed(RAFTMQ_REQUIRE_SECURITY="1")
    server.restart_exposed()
    server.assert_closed()

    server.earlier.add("n1")  # without the setting, the rollback opens the node
    server.restart_exposed()
    server.assert_open()
    server.earlier.clear()
    server.assert_exposure_refused()


if __name__ == "__main__":
    Starter.warm = True
    with Server(Path(sys.argv[2])) as started:
        started.wait_ready()
        globals()[sys.argv[1]](started)
