"""Tests that an unsecured node on a network refuses to start, unless it is allowed to."""

import socket
import subprocess
import sys
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from broker.cli.node.check import _exposure
from broker.config import Config, Peer
from broker.errors import ConfigError
from broker.server import exposure
from broker.server.exposure import (
    ANONYMOUS,
    AUTHENTICATED,
    OFF,
    ON,
    REMOTE_ACCESS,
    SECURED,
    Exposure,
    check_exposure,
    is_local,
)
from broker.server.joining import proofs_of
from raftlog.store.store import Identity, LmdbStore
from tests.broker.cli.runner import Run, check, run
from tests.support.cluster import python_environment

__all__ = ["check", "run"]

ALL = {
    "tls_cert": "/tls.crt",
    "cluster_secret": "a-secret-of-the-cluster",
    "admin_password_file": "/admin",
}
OPTIONS = ("--tls-cert", "--cluster-secret-file", "--admin-password-file")
EXPOSED = Config(host="0.0.0.0", peer_host="0.0.0.0", **ALL)


@pytest.mark.parametrize(
    ("host", "local"),
    [
        *((host, True) for host in ("127.0.0.1", "127.8.0.1", "::1", "localhost")),
        *((host, False) for host in ("0.0.0.0", "::", "", "*", "192.0.2.1", "fe80::1%lo")),
    ],
)
def test_only_loopback_addresses_are_local(host: str, local: bool) -> None:
    assert is_local(host) == local


def test_host_name_is_local_only_if_all_its_addresses_are(monkeypatch: pytest.MonkeyPatch) -> None:
    places = ["127.0.1.1"]
    found: Any = lambda *_, **__: [(0, 0, 0, "", (place, 0)) for place in places]  # noqa: E731
    monkeypatch.setattr(socket, "getaddrinfo", found)
    assert is_local("n1.example.com")
    places.append("192.0.2.1")
    assert not is_local("n1.example.com")


@pytest.mark.parametrize("listener", ["host", "peer_host", "http_host"])
@pytest.mark.parametrize("given", [*product((False, True), repeat=3)])
def test_missing_security_settings_are_listed(given, listener, tmp_path):
    settings = {name: ALL[name] for name, is_given in zip(ALL, given, strict=True) if is_given}
    config = Config(data_dir=str(tmp_path / "new"), **settings)
    missing = ", ".join(name for name, is_given in zip(OPTIONS, given, strict=True) if not is_given)
    assert check_exposure(config) == "only this machine can reach the node"
    config = replace(config, **{listener: "0.0.0.0"})
    if all(given):
        assert check_exposure(config) == "clients must log in"
        return
    with pytest.raises(ConfigError, match=f"needs security: set {missing}[,.] "):
        check_exposure(config)
    for is_required in (False, True):
        allowed = replace(config, allow_anonymous=True, require_security=is_required)
        assert check_exposure(allowed).startswith(f"warning: {exposure.OPEN}: set {missing}, ")


def store_in(path, values):
    with LmdbStore.open(path, Identity("00", "n1"), {}, map_bytes=1 << 24, cache_bytes=0) as store:
        for name, value in values.items():
            if value is not None:
                store.write_meta(name, value)
    return str(path)


@pytest.mark.parametrize(
    ("access", "is_required", "starts"),
    [
        *((access, True, False) for access in (None, ON, ANONYMOUS)),
        (OFF, False, False),
        (OFF, True, True),
        (AUTHENTICATED, False, True),
    ],
)
def test_node_that_was_open_does_not_lock_out_its_clients(access, is_required, starts, tmp_path):
    data_dir = store_in(tmp_path, {SECURED: OFF, REMOTE_ACCESS: access})
    config = replace(EXPOSED, data_dir=data_dir, require_security=is_required)
    if starts:
        assert check_exposure(config) == exposure.GUARDED
    else:
        with pytest.raises(ConfigError, match="--allow-anonymous"):
            check_exposure(config)
    assert exposure.OPEN in check_exposure(replace(config, allow_anonymous=True))
    store_in(tmp_path, {SECURED: ON})
    assert check_exposure(config) == "clients must log in"


def test_secured_node_needs_cluster_secret_only_for_remote_peers(tmp_path):
    config = Config(host="0.0.0.0", tls_cert="/c", data_dir=store_in(tmp_path, {SECURED: ON}))
    assert check_exposure(config) == "clients must log in"
    with pytest.raises(ConfigError, match="set --cluster-secret-file"):
        check_exposure(replace(config, peer_host="0.0.0.0"))


class FakeMetaStore(dict[str, bytes]):
    """A fake store for metadata."""

    read_meta = dict.get
    write_meta = dict.__setitem__


def test_node_remembers_security_across_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unauthenticated peers may connect before a restarted node has loaded its state."""
    now = [0.0]
    monkeypatch.setattr(exposure.time, "monotonic", lambda: now[0])
    kept, state = FakeMetaStore(), {"on": False, "ready": False}
    config = Config(peer_host="0.0.0.0", allow_anonymous=True)

    def started(*, secured: bool = False) -> Exposure:
        return Exposure(
            config,
            kept,
            secured=secured,
            is_secured=lambda: state["on"],
            is_ready=lambda: state["ready"],
        )

    node = started()
    assert node.warning().startswith("anyone who can reach this node has full access")
    assert not node.requires_peer_auth()
    state["on"] = True
    assert node.requires_peer_auth()
    assert not node.warning()
    node.persist_state()
    assert kept[SECURED] == ON

    state["on"] = False
    node = started()
    node.persist_state()
    assert node.requires_peer_auth(), "the state is not loaded yet"
    state["ready"] = True
    for second in (1.0, 9.0, 12.0):
        assert node.requires_peer_auth(), "a new cluster gets security after a moment"
        now[0] = second
        node.persist_state()
    assert not node.requires_peer_auth()
    assert kept[SECURED] == OFF
    assert not started(secured=True).requires_peer_auth(), (
        "the initial setting applies only to a new directory"
    )
    kept.clear()
    assert started(secured=True).requires_peer_auth()


def test_loopback_cluster_needs_no_secret() -> None:
    """This allows trying out users on a `raftmq dev` cluster."""
    for config, asked in (
        (Config(), False),
        (Config(tls_cert="/c", cluster_secret="x" * 16), True),
        (Config(peer_host="0.0.0.0"), True),
    ):
        assert Exposure(config, FakeMetaStore(), secured=True).requires_peer_auth() == asked


def test_check_reports_that_node_is_local_only(check: Run) -> None:
    done = check()
    assert "only this machine can reach the node" in done.out
    assert done.code == 0
    done = check("--require-security")
    assert done.code == 0


def test_check_accepts_missing_admin_password_only_if_node_can_join(tmp_path: Path) -> None:
    alone = Config(data_dir=str(tmp_path), http_host="0.0.0.0", **ALL)
    alone = replace(alone, admin_password_file="")
    with pytest.raises(ConfigError, match="set --admin-password-file"):
        _exposure(alone)
    member = replace(alone, cluster_nodes=(*alone.cluster_nodes, Peer("n2", "127.0.0.2", 1)))
    assert "can join a running cluster, but exits if it has to create one" in _exposure(member)
    with pytest.raises(ConfigError, match="set --cluster-secret-file"):
        _exposure(replace(member, cluster_secret=""))


IN_A_NETWORK = """
set -e
ip link set lo up
"$@" node --http-host 0.0.0.0 --data-dir data || echo "code $?, files: [$(ls)]"
"$@" node --http-host 0.0.0.0 --data-dir data --allow-anonymous 2>node.log & node=$!
for _ in $(seq 300); do "$@" status >status 2>&1 && break; sleep 0.1; done
python3 -c 'import urllib.request as u
print(u.urlopen("http://127.0.0.1:7652/metrics").read().decode())' | grep ^raftmq_open
kill $node; wait $node
cat status node.log
"$@" node --http-host 0.0.0.0 --data-dir data || echo "code $?"
"$@" node --check --http-host 0.0.0.0 --data-dir data || echo "code $?"
"""


@pytest.mark.slow
def test_unsecured_node_starts_only_if_allowed_and_then_warns(tmp_path: Path) -> None:
    """The node runs in its own network namespace, so it is not actually exposed."""
    alone = ("unshare", "--user", "--map-root-user", "--net")
    if subprocess.run([*alone, "ip", "link"], capture_output=True, check=False).returncode:
        pytest.skip("this machine allows no network namespaces")
    done = subprocess.run(
        [*alone, "sh", "-c", IN_A_NETWORK, "sh", sys.executable, "-m", "broker.cli"],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=120,
        check=False,
        cwd=tmp_path,
        env=python_environment(),
    )
    refusal, outcome, *_ = done.stdout.splitlines()
    assert "`raftmq init`" in refusal and outcome == "code 2, files: []"
    missing = f"{exposure.OPEN}: set {', '.join(OPTIONS)}"
    assert "raftmq_open_to_everybody 1.0" in done.stdout
    assert f"warning: Security is off on node n1: {missing}" in done.stdout, "`raftmq status`"
    assert f"WARNING raftmq.node: {missing}" in done.stdout, "the log"
    assert done.stdout.count("which it would lock out") == done.stdout.count("code 2\n") == 2


@pytest.mark.parametrize(
    ("changes", "guards_clients", "guards_peers"),
    [
        ({}, True, True),
        ({"peer_host": "127.0.0.1"}, True, False),
        ({"allow_anonymous": True}, False, False),
    ],
)
def test_remote_logins_are_required_while_security_is_off(changes, guards_clients, guards_peers):
    config = replace(EXPOSED, **changes)
    node = Exposure(config, FakeMetaStore(), secured=False)
    assert (node.guards_remote(), node.requires_peer_auth()) == (guards_clients, guards_peers)
    assert proofs_of(config).asked() == guards_peers, "before the node runs"
    assert bool(node.warning()) != guards_clients


def test_allow_anonymous_is_reported_once_security_is_on(tmp_path):
    config = replace(EXPOSED, allow_anonymous=True, data_dir=str(tmp_path))
    assert "has no effect" in Exposure(config, FakeMetaStore(), secured=True).startup_warning()
    assert "has no effect" in check_exposure(config)
