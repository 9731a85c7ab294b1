"""The chart's jobs that run before and after `helm upgrade`, in the environment of a node.

    prepare    check the new settings and the cluster, and add or remove nodes to match the pods
    replicas   set the replication factor, once the new pods have joined

Nodes are removed before Kubernetes deletes their pods. They are also added before their pods exist,
because `helm upgrade --wait` runs no later hook until those pods are ready. Every step is
idempotent, so an upgrade that has timed out can be repeated.

The chart also works with the previous release's image, so this file imports only names that it has.
"""

import argparse
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import click

from broker.cli import cli
from broker.cli.environment import load_settings
from broker.cli.http_client import fetch
from broker.cli.node_requests import request_any_node
from broker.config import join_address, parse_cluster_nodes

PATIENCE_S = 30.0
"""How long the cluster may be unhealthy, or reject a change, before the upgrade is refused."""
STEADY_S = 10.0
"""How long all nodes must stay ready. This exceeds the pause between two restarts of a rollout."""
POLL_S = 1.0
MOVING = "replicas are moving between nodes"
REPAIR = "If this upgrade is the fix, repeat it with --set repair=true, which restarts no pod"
RESIZE = "Changing `nodes` needs a working cluster, and the current admin.password in the secret"

Members = Mapping[str, Any]
"""The response to `GET /cluster/members`."""


class Refused(Exception):
    """The upgrade must not continue."""


class Obstacle(Exception):
    """A step cannot succeed at the moment."""


class Cluster:
    """The running cluster. Only changes need the admin password; queries use the cluster secret."""

    def __init__(self, pods: Sequence[str]) -> None:
        self.settings = cli.commands["node"].make_context("node", []).params
        listed = parse_cluster_nodes(self.settings["cluster_nodes"])
        self.pods = {peer.id: peer for peer in listed if peer.id in pods}
        os.environ["RAFTMQ_CA"] = self.settings["tls_ca"]

    def _url_of(self, pod: str) -> str:
        scheme = "https" if self.settings["tls_cert"] else "http"
        return f"{scheme}://{join_address(self.pods[pod].host, self.settings['http_port'])}"

    def why_not_ready(self, pod: str) -> str:
        try:
            code, body = fetch(self._url_of(pod), "/ready")
        except OSError as error:
            return f"{pod} does not respond: {getattr(error, 'reason', error)}"
        return "" if code == 200 else f"{pod} is not ready: {body.decode().strip()}"

    def _ready_url(self) -> str:
        """Return the address of a ready node, because any other may have an outdated node list."""
        reasons = []
        for pod in self.pods:
            reasons.append(self.why_not_ready(pod))
            if not reasons[-1]:
                return self._url_of(pod)
        raise Obstacle("; ".join(reasons))

    def members(self) -> Members:
        try:
            return dict(json.loads(request_any_node(self._ready_url(), "/cluster/members")))
        except click.ClickException as error:
            raise Obstacle(f"cannot list the nodes with this cluster secret: {error}") from error

    def change(self, *words: str) -> None:
        """Run `raftmq cluster` as admin."""
        login = {
            "RAFTMQ_USER": "admin",
            "RAFTMQ_PASSWORD": self.settings["admin_password"],
            "RAFTMQ_PASSWORD_FILE": self.settings["admin_password_file"],
        }
        command = ["cluster", *words]
        if error := run_raftmq([*command, "--url", self._ready_url()], os.environ | login):
            raise Obstacle(f"`raftmq {' '.join(command)}` failed: {error}")
        print("ran: raftmq", *command)


def run_raftmq(words: Sequence[str], environment: Mapping[str, str]) -> str:
    """Run a command, and return its error or ""."""
    command = [sys.executable, "-m", "broker.cli", *words]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    error = done.stderr.strip().removeprefix("raftmq: ") or f"exit code {done.returncode}"
    return error if done.returncode else ""


def repeat(step: Callable[[], str], deadline: float, patience_s: float, advice: str = "") -> None:
    """Call `step` until it returns "" instead of a reason to wait.

    Raise `Refused` at the deadline, or after `patience_s` of nothing but obstacles.
    """
    logged, succeeded = "", time.monotonic()
    while True:
        try:
            why, succeeded = step(), time.monotonic()
        except Obstacle as error:
            why = str(error)
            if time.monotonic() - succeeded > patience_s:
                raise Refused(f"{why}\n{advice}".strip()) from error
        if not why:
            return
        if time.monotonic() > deadline:
            raise Refused(f"timed out: {why}\nRepeat the command to continue")
        if why != logged:
            print("waiting:", logged := why)
        time.sleep(POLL_S)


def check_settings(pods: Sequence[str]) -> None:
    """Check that each pod could start. This includes the names in the certificate."""
    own, environment = os.environ["RAFTMQ_NODE_ID"], dict(os.environ)
    for pod in pods:
        # Kubernetes has also expanded references to RAFTMQ_NODE_ID to the name of this job's pod.
        of_pod = {name: value.replace(own, pod) for name, value in environment.items()}
        if error := run_raftmq(["node", "--check"], of_pod):
            raise Refused(f"{pod} could not start: {error}")
    if load_settings(cli, ["node"]).misread:  # this prints them; a node only warns
        raise Refused("correct the settings above")


def check_permanent_settings(settings: Mapping[str, Any], members: Members) -> None:
    shards = {shard for node in members["nodes"] for shard in node["votes"]}
    actual = {"cluster_name": members["cluster"], "shards": len(shards.union(members["moving"]))}
    for name, value in actual.items():
        if settings[name] != value:
            raise Refused(
                f"RAFTMQ_{name.upper()} would be {settings[name]}, but the cluster was created "
                f"with {value}, which cannot be changed"
            )
    factor = members["replication_factor"]
    is_set = os.environ.get("RAFTMQ_REPLICATION_FACTOR")
    if is_set and factor != settings["replication_factor"]:
        raise Refused(
            f"the cluster has {factor} replicas, and RAFTMQ_REPLICATION_FACTOR cannot change that: "
            "remove it from `settings`, and set `replicationFactor`"
        )


def check_ready(cluster: Cluster, members: Members) -> None:
    """Raise `Obstacle` unless every member that keeps its pod is ready."""
    for node in members["nodes"]:
        is_kept = node["state"] == "member" and node["node"] in cluster.pods
        if is_kept and (why := cluster.why_not_ready(node["node"])):
            raise Obstacle(why)


def check_health(cluster: Cluster) -> str:
    end = time.monotonic() + STEADY_S
    while time.monotonic() < end:
        check_ready(cluster, cluster.members())
        time.sleep(POLL_S)
    return ""


def must_repair_first(cluster: Cluster) -> bool:
    """Return whether to skip `resize`: the pods stay, and a move may wait for a failed one."""
    listed: str = cluster.settings["cluster_nodes"]
    previous = os.environ.get("PREVIOUS_NODES")
    try:
        members = cluster.members()
    except Obstacle:
        return previous == listed
    check_permanent_settings(cluster.settings, members)
    try:
        check_ready(cluster, members)
    except Obstacle:
        return previous == listed
    return False


def resize(cluster: Cluster, release: str, *, until_settled: bool) -> str:
    """Add or remove one node, and return what remains. Nodes with other names are left alone."""
    members = cluster.members()
    check_permanent_settings(cluster.settings, members)
    nodes = {node["node"]: node for node in members["nodes"] if node["state"] != "removed"}
    leaving = {name for name, node in nodes.items() if node["state"] == "leaving"}
    own = {name for name in nodes if re.fullmatch(rf"{re.escape(release)}-\d+", name)}
    surplus = own.difference(cluster.pods, leaving)
    missing = [peer for name, peer in cluster.pods.items() if name not in nodes]
    if surplus:
        # A node that is down goes first, because moves may be waiting for it.
        name = max(surplus, key=lambda name: (not nodes[name]["connected"], name))
        if members["settled"] or not nodes[name]["connected"]:
            cluster.change("remove", name, "--yes")
    elif missing and members["settled"]:
        peer = missing[0]
        cluster.change("add", peer.id, join_address(peer.host, peer.peer_port), "--promote")
    is_done = not (surplus or missing or leaving) and (members["settled"] or not until_settled)
    return "" if is_done else MOVING


def set_factor(cluster: Cluster, factor: int) -> str:
    members = cluster.members()
    if members["replication_factor"] == factor:
        return ""
    for node in members["nodes"]:
        if node["state"] == "joining" and node["node"] in cluster.pods:
            return f"{node['node']} is joining"
    if members["settled"]:
        cluster.change("replicas", str(factor), "--yes")
    return MOVING


def is_installed(release: str) -> bool:
    """Return whether the Service exists. Argo CD runs upgrade hooks for the first sync too."""
    try:
        socket.getaddrinfo(release, None)
    except socket.gaierror as error:
        return error.errno != socket.EAI_NONAME
    return True


def prepare(given: argparse.Namespace, deadline: float) -> None:
    check_settings(given.pods)
    if given.may_be_new and not is_installed(given.release):
        return
    cluster = Cluster(given.pods)
    if not given.repair:
        repeat(lambda: check_health(cluster), deadline, PATIENCE_S, REPAIR)
    elif must_repair_first(cluster):
        print("the cluster is unhealthy, so its members stay as they are")
        return
    began = time.monotonic()
    step = partial(resize, cluster, given.release, until_settled=not given.repair)
    repeat(step, deadline, PATIENCE_S, RESIZE)
    if not given.repair and time.monotonic() - began > STEADY_S:
        repeat(lambda: check_health(cluster), deadline, PATIENCE_S, REPAIR)


def main(words: Sequence[str]) -> None:
    """Run a job. Raise `Refused` if it fails."""
    parser = argparse.ArgumentParser()
    parser.add_argument("job", choices=("prepare", "replicas"))
    parser.add_argument("--release", required=True)
    parser.add_argument("--pods", nargs="+", required=True)
    parser.add_argument("--timeout", type=float, required=True)
    parser.add_argument("--factor", type=int)
    parser.add_argument("--repair", action="store_true", help="accept an unhealthy cluster")
    parser.add_argument("--may-be-new", action="store_true")
    given = parser.parse_args(words)
    deadline = time.monotonic() + given.timeout
    if given.job == "prepare":
        prepare(given, deadline)
    else:
        cluster = Cluster(given.pods)
        repeat(lambda: set_factor(cluster, given.factor), deadline, given.timeout)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # process 1 would ignore it
    try:
        main(sys.argv[1:])
    except Refused as refusal:
        sys.exit(f"raftmq: {refusal}")
