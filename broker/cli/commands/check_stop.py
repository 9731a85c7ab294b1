"""The `raftmq cluster check-stop` command, which checks whether a node can stop safely.

A shard is available while a majority of its voters is running and has the committed entries. For
each shard in which the node votes, enough of the other voters must therefore be up and caught up.
"""

import time
from collections.abc import Mapping
from typing import Final

import click
import msgspec

from broker.cli.commands.completion import node_names
from broker.cli.commands.doctor import fetch_members, fetch_node_statuses
from broker.cli.connection import (
    NoResponse,
    json_option,
    options,
    print_result,
    seconds,
    url_option,
)
from broker.cli.output import RepeatableCommand, is_repeated
from broker.cli.progress import ProgressLine
from broker.tables import ranges_text
from broker.wire.status import ClusterStatus, NodeStatus

LAG_MAX: Final = 1000
"""Number of log entries by which a follower may lag and still count as caught up.

Some tolerance is needed, because the nodes are queried one by one and receive new entries in the
meantime.
"""
POLL_INTERVAL_S: Final = 1.0
"""Interval between checks with --wait."""


class StopCheck(msgspec.Struct, frozen=True, kw_only=True):
    """The result of checking whether a node can stop."""

    node: str
    safe: bool
    reasons: list[str]  #: why stopping is unsafe; empty if it is safe
    failures_borne: int  #: number of other nodes that may fail while this one is stopped
    clients: int  #: number of clients that will fail over to other nodes


@click.command("check-stop", cls=RepeatableCommand)
@click.argument("name", shell_complete=node_names)
@click.option(
    "--wait",
    "patience",
    metavar="DURATION",
    help="Wait up to this long until stopping is safe, such as 60s or 5m.",
)
@options(url_option, json_option)
def check_stop(name: str, patience: str | None, url: str, as_json: bool) -> None:
    """Check whether node NAME can be stopped safely, for example for an upgrade.

    Stopping is safe if the other nodes have all the data and can keep the cluster available. Exits
    with 1 if it is not safe.
    """
    if patience is not None and is_repeated():
        raise click.UsageError("use either --wait or --watch, not both")
    ends = time.monotonic() + (seconds(patience, "--wait") or 0.0)
    with ProgressLine() as say:
        while True:
            seen, fault, is_final = None, None, False
            try:
                seen, is_final = _query_and_check(name, url)
            except NoResponse as error:
                fault = error
            if is_final or time.monotonic() + POLL_INTERVAL_S > ends:
                break
            say(f"waiting: {seen.reasons[0]}" if seen and seen.reasons else "no node is responding")
            time.sleep(POLL_INTERVAL_S)
    if seen is None:
        assert fault is not None
        raise fault
    print_result(seen, as_json, describe(seen))
    if not seen.safe:
        raise SystemExit(1)


def _query_and_check(name: str, url: str) -> tuple[StopCheck, bool]:
    """Query every node once, and return (the result, whether there is nothing to wait for)."""
    members = fetch_members(url)
    if name not in [each.node for each in members.nodes if each.state != "removed"]:
        known = ", ".join(each.node for each in members.nodes if each.state != "removed")
        raise click.ClickException(f"there is no node '{name}'; the cluster has {known}")
    nodes, silent = fetch_node_statuses(url)
    seen = evaluate_stop(name, members, nodes, silent)
    return seen, seen.safe or _is_indispensable(name, members)


def _is_indispensable(name: str, members: ClusterStatus) -> bool:
    """Return whether a shard needs the node for a majority even if all others are healthy."""
    votes = {each.node: each.votes for each in members.nodes if each.state != "removed"}
    if not members.settled or any(each.state == "joining" for each in members.nodes):
        return False
    if min(len(votes), members.replication_factor or len(votes)) > 2:
        return False  # a missing voter is temporary, for example during a rebuild
    return any(sum(shard in each for each in votes.values()) <= 2 for shard in votes[name])


def evaluate_stop(
    name: str, members: ClusterStatus, nodes: Mapping[str, NodeStatus], silent: Mapping[str, str]
) -> StopCheck:
    """Check whether the cluster stays available without the named node.

    Args:
        nodes: The status of each node.
        silent: The error of each running node without a status.
    """
    voters: dict[int, list[str]] = {}
    for each in members.nodes:
        for shard in each.votes:
            voters.setdefault(shard, []).append(each.node)
    rebuilds = [rebuild for status in nodes.values() for rebuild in status.rebuilds]
    for rebuild in rebuilds:
        for shard in rebuild.shards_left:  # its previous disk still counts as a voter
            if rebuild.node not in voters.setdefault(shard, []):
                voters[shard].append(rebuild.node)
    rebuilding = {
        each.node: f"{each.node} is {'waiting to be' if each.waiting else 'being'} rebuilt"
        for each in rebuilds
        if each.shards_left or each.node not in nodes  # otherwise, it serves while it waits
    }
    committed: dict[int, int] = {}
    for status in nodes.values():
        for view in status.shards:
            committed[view.shard] = max(committed.get(view.shard, 0), view.commit)
    stops: dict[str, list[int]] = {}  # reason -> shards
    spare = []
    for shard, votes in sorted(voters.items()):
        others = [node for node in votes if node != name]
        faults = [
            rebuilding.get(node) or _fault(node, shard, committed, nodes, silent) for node in others
        ]
        spare.append(faults.count("") - (len(votes) // 2 + 1))
        if spare[-1] < 0:
            why = ", and ".join(filter(None, faults)) or "too few other nodes have a replica"
            stops.setdefault(why, []).append(shard)
    reasons = [
        f"shard{'s' * (len(shards) > 1)} {ranges_text(shards)} would become unavailable: {why}"
        for why, shards in stops.items()
    ]
    if not members.settled:
        reasons.append(
            "data is moving between nodes; run `raftmq cluster members` to see the progress"
        )
    status = next(iter(nodes.values()))
    return StopCheck(
        node=name,
        safe=not reasons,
        reasons=reasons,
        failures_borne=max(0, min(spare, default=0)),
        clients=sum(each.node == name and each.connected for each in status.sessions),
    )


def _fault(
    node: str,
    shard: int,
    committed: Mapping[int, int],
    nodes: Mapping[str, NodeStatus],
    silent: Mapping[str, str],
) -> str:
    """Return why a node cannot currently serve a shard, or "" if it can."""
    if node in silent:
        return f"{node} could not be checked ({silent[node]})"
    if node not in nodes:
        return f"{node} is down"
    if not nodes[node].ready:
        return f"{node} is not ready"
    view = next((view for view in nodes[node].shards if view.shard == shard), None)
    if view is None or view.receiving or committed[shard] - view.last > LAG_MAX:
        return f"{node} has not caught up"
    return ""


def describe(seen: StopCheck) -> str:
    """Format the result for a terminal."""
    if not seen.safe:
        return "\n".join([f"no, do not stop {seen.node} now:", *(f"  {r}" for r in seen.reasons)])
    clients = f"{seen.clients:,} client{'' if seen.clients == 1 else 's'}"
    spare = seen.failures_borne
    borne = (
        f"the cluster can tolerate {spare} more failure{'s' * (spare > 1)}"
        if spare
        else "the cluster cannot tolerate another failure"
    )
    return (
        f"yes, {seen.node} can stop: the cluster stays available, and {clients} will fail over to "
        f"other nodes\nuntil {seen.node} is back, {borne}"
    )
