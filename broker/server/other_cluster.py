"""Detects that nodes in `--cluster-nodes` created a second cluster while this node was down.

This happens when an operator adds names to a stopped node's list and starts the new nodes first.
Both clusters would then serve clients, each with part of the data.

    the other cluster                           this node
    has a different name                        continues
    has no node with this node's name           continues
    has that name at another address            continues and warns about an outdated address
    lists this node at this address             warns, and stops if it is the only voter
"""

import asyncio
from functools import partial
from typing import NamedTuple

import msgspec

from broker.config import Config, Peer, join_address
from broker.core.cluster.members.identity import (
    ClusterIdentity,
    JoinAnswer,
    JoinAsk,
    decode_join_response,
    encode_join,
)
from broker.server.joining import connect_to_peer, proofs_of
from broker.server.net.socket_watcher import SocketWatcher

ASK_S = 0.5
ASKS = 20
"""Maximum number of times that the listed nodes are asked for their cluster after startup.

Querying ends early once all of them belong to a cluster.
"""


class OtherCluster(NamedTuple):
    """A second cluster that has the same name and lists a node with this node's name."""

    text: str  #: names the cluster's nodes and explains the remedy
    has_this_node: bool  #: listed at this node's address; otherwise it is a different node


async def find_other_cluster(
    config: Config, own: ClusterIdentity, *, exists: bool
) -> OtherCluster | None:
    """Return the second cluster that nodes in `--cluster-nodes` belong to, or None.

    `own` is the cluster identity in this node's data directory; only nodes that it doesn't list are
    queried. For `exists`, see `Cluster.exists`.
    """
    known = {name for name, _, _ in own.nodes}
    unknown = [peer for peer in config.cluster_nodes if peer.id not in known]
    if not unknown:
        return None
    answers: dict[str, JoinAnswer] = {}
    watch, proofs = SocketWatcher(asyncio.get_running_loop()), proofs_of(config)
    links = [
        connect_to_peer(peer, watch, config, proofs, partial(_record_response, answers, peer.id))
        for peer in unknown
    ]
    ask, found = encode_join(JoinAsk(config.node_id, own, exists=exists)), None
    try:
        for _ in range(ASKS):
            for link in links:
                link.send(ask)
            await asyncio.sleep(ASK_S)
            is_over = len(answers) == len(unknown) and all(map(_is_decided, answers.values()))
            found = _evaluate_responses(answers, config, own)
            if is_over or (found is not None and found.has_this_node):
                break
        return found
    finally:
        for link in links:
            link.close()
        watch.close()


def _record_response(answers: dict[str, JoinAnswer], node: str, frame: bytes) -> None:
    try:
        answers[node] = decode_join_response(frame)
    except msgspec.DecodeError:
        return


def _is_decided(answer: JoinAnswer) -> bool:
    """Return whether the responding node belongs to a cluster.

    A node that names no cluster is assumed to belong to one.
    """
    return answer.founds is None or answer.exists


def _evaluate_responses(
    answers: dict[str, JoinAnswer], config: Config, own: ClusterIdentity
) -> OtherCluster | None:
    here = config.peer(config.node_id)
    by_place: dict[Peer, list[str]] = {}  #: entry with this node's name -> nodes that list it
    for node, answer in sorted(answers.items()):
        founds = answer.founds
        if founds is None or not answer.exists or founds.cluster == own.cluster:
            continue
        if founds.name == own.name:
            for peer in founds.peers():
                if peer.id == here.id:
                    by_place.setdefault(peer, []).append(node)
    if here in by_place:
        return OtherCluster(_advice(here.id, by_place[here], own), has_this_node=True)
    for place, nodes in by_place.items():
        return OtherCluster(_advice_on_address(place, nodes), has_this_node=False)
    return None


def _advice(node: str, others: list[str], own: ClusterIdentity) -> str:
    members = " and ".join(name for name, _, _ in own.nodes)
    return (
        f"{' and '.join(others)} created a second cluster that lists {node}, but this data "
        f"directory belongs to the cluster created by {members}. If the second cluster is empty, "
        f"stop its nodes, delete their data directories, and start {node} first so that they can "
        f"join. Otherwise, remove the second cluster's nodes from --cluster-nodes on {node}"
    )


def _advice_on_address(other: Peer, nodes: list[str]) -> str:
    place = join_address(other.host, other.peer_port)
    return (
        f"the address of {' and '.join(nodes)} in --cluster-nodes belongs to another cluster, "
        f"which has its own {other.id} at {place}: correct the address or remove it from the list"
    )
