"""Simulated operator that makes one membership or leadership change at a time.

    join      add the node, start it, and retry the promotion until it succeeds
    leave     remove the node
    replace   wipe a disk; the node restarts empty under its old name and must not be
              trusted; remove it and add a new node
    lead      drain, undrain, transfer or rebalance

As with `raftmq cluster`, each request goes to a running node. A rejection is a valid response.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from broker.config import Config, Peer
from broker.core.cluster.members.changes import OK, ChangeResponse
from broker.core.metadata.machine import MetadataMachine
from broker.core.metadata.nodes import Members, NodeState
from broker.errors import Code
from tests.simulation.node import SimNode

if TYPE_CHECKING:
    from tests.simulation.scenario import Scenario

ASK_MS = 100.0
ANSWER_MS = 10_000.0
PROMOTE_AGAIN_MS = 500.0
NODES_MAX = 6
TRIES_MAX = 10


class Operator:
    """Simulated operator. `busy` describes the change in progress, if any."""

    def __init__(self, scene: Scenario) -> None:
        self.busy = ""
        self._scene = scene
        self._count = len(scene.nodes)
        self._tries = 0
        self._promoting: set[str] = set()  #: nodes that are added with `--promote`

    # --- operations -----------------------------------------------------------------------

    def join(self, *, promote: bool = False) -> bool:
        """Start adding a new node. Return False if that is not possible now."""
        members = self._members()
        if self.busy or members is None or len(members.present) >= NODES_MAX:
            return False
        self._count += 1
        name = f"n{self._count}"
        self.busy = f"{name} joins"
        if promote:
            self._promoting.add(name)
        self._request("add", name, lambda code: self._added(name, code))
        return True

    def leave(self, place: int) -> bool:
        """Start removing the member at position `place`, counted from the oldest."""
        name = self._one_of_members(place)
        if self.busy or name is None:
            return False
        self.busy = f"{name} leaves"
        self._request("remove", name, lambda code: self._done())
        return True

    def replace(self, place: int) -> bool:
        """Wipe and replace a member, provided that the rest of the cluster is healthy."""
        name = self._one_of_members(place)
        if self.busy or name is None or not self.is_cluster_healthy():
            return False
        self.busy = f"{name} is replaced"
        node = self._scene.nodes[name]
        node.lose_disk()
        self._scene.world.after(PROMOTE_AGAIN_MS, node.restart)
        self._scene.world.after(4 * PROMOTE_AGAIN_MS, lambda: self._remove(name))
        return True

    def lead(self, kind: str, place: int = 0, shards: tuple[int, ...] = ()) -> bool:
        """Request a leadership change. `kind` is the name of a `raftmq cluster` subcommand."""
        name = "" if kind == "rebalance" else self._one_of_members(place)
        if self.busy or name is None:
            return False
        self.busy = f"{kind} {name}"
        self._request(kind, name, lambda code: self._done(), shards)
        return True

    # --- steps ----------------------------------------------------------------------------

    def _added(self, name: str, code: int | None) -> None:
        if code == Code.PRECONDITION_FAILED and self._tries < TRIES_MAX:
            self._tries += 1  # the node reports another change in progress
            again = lambda: self._request("add", name, lambda code: self._added(name, code))  # noqa: E731
            self._scene.world.after(PROMOTE_AGAIN_MS, again)
            return
        self._tries = 0
        if code != OK:
            self._done()  # rejected or timed out; the node may be listed but never starts
            return
        scene = self._scene
        node = scene.nodes[name] = scene.node(
            scene.world, scene.network, self._config(name), scene.nodes, founding=self._founding()
        )
        node.on_turn = scene.checker.check_iteration
        node.start()
        self._promote(name)

    def _promote(self, name: str) -> None:
        if name in self._promoting:
            self._promoted(name, None)  # only wait
        else:
            self._request("promote", name, lambda code: self._promoted(name, code))

    def _promoted(self, name: str, code: int | None) -> None:
        members = self._members()
        record = members.get(name) if members is not None else None
        if code == OK or (record is not None and record.state is not NodeState.JOINING):
            self._done()
        else:
            self._scene.world.after(PROMOTE_AGAIN_MS, lambda: self._promote(name))

    def _remove(self, name: str) -> None:
        def removed(code: int | None) -> None:
            if code == OK:
                self.busy = ""
                self.join()
            else:
                self._scene.world.after(PROMOTE_AGAIN_MS, lambda: self._remove(name))

        self._request("remove", name, removed)

    def _done(self) -> None:
        self.busy = ""

    # --- requests -------------------------------------------------------------------------

    def _request(
        self,
        kind: str,
        name: str,
        then: Callable[[int | None], None],
        shards: tuple[int, ...] = (),
        replicas: int = 0,
    ) -> None:
        """Submit a change to a running node and pass its code, or None on timeout, to `then`."""
        world = self._scene.world
        node = self._some_node()
        if node is None or node.engine is None:
            world.after(ASK_MS, lambda: self._request(kind, name, then, shards, replicas))
            return
        engine, end = node.engine, world.now + ANSWER_MS
        port, promote = int(name[1:] or 0), kind == "add" and name in self._promoting
        number = engine.changes.begin(kind, name, "sim", port, shards, replicas, promote)
        answers: list[ChangeResponse | None] = []

        def poll() -> None:
            if node.engine is not engine or world.now > end:
                then(None)
                return
            answer = answers[-1] if answers else None
            if answer is not None:
                world.note(f"operator: {kind} {name}: {answer.code} {answer.text}")
                engine.changes.end(number)
                then(answer.code)
                return
            # Poll through the node's loop, so that a suspended node does not respond.
            node.take(lambda engine: answers.append(engine.changes.poll(number)))
            world.after(ASK_MS, poll)

        poll()

    # --- cluster state --------------------------------------------------------------------

    def _some_node(self) -> SimNode | None:
        nodes = [node for node in self._scene.nodes.values() if self._is_healthy(node)]
        return self._scene.world.random_stream("operator").choice(nodes) if nodes else None

    @staticmethod
    def _is_healthy(node: SimNode) -> bool:
        return node.engine is not None and not node.paused and not node.wiped

    def _members(self) -> Members | None:
        """Return the newest member list known to any running node."""
        lists = [
            node.engine.shards[0].machine[MetadataMachine].members
            for node in self._scene.nodes.values()
            if node.engine is not None
        ]
        return max(lists, key=lambda members: members.version, default=None)

    def _one_of_members(self, place: int) -> str | None:
        members = self._members()
        if members is None:
            return None
        names = [node.name for node in members.in_state(NodeState.MEMBER)]
        names = [name for name in names if name in self._scene.nodes]
        return names[place % len(names)] if len(names) >= 3 else None

    def is_cluster_healthy(self) -> bool:
        """Return whether no change is in progress and all nodes know every member's disk.

        Shard 0 must also have a serving leader, because nodes that have just started may all have
        an outdated member list.
        """
        lists = [
            node.engine.shards[0].machine[MetadataMachine].members
            for node in self._scene.nodes.values()
            if node.engine is not None
        ]
        nodes = [node for node in self._scene.nodes.values() if not node.gone]
        return (
            all(node.engine is not None and not node.wiped for node in nodes)
            and any(node.engine and node.engine.shards[0].in_service for node in nodes)
            and len({members.version for members in lists}) == 1
            and all(members.is_settled() and not members.stand_ins for members in lists)
            and all(record.disk for members in lists for record in members.present)
        )

    def _founding(self) -> Config:
        return next(iter(self._scene.nodes.values())).config

    def _config(self, name: str) -> Config:
        """Return the configuration for a joining node, based on the current member list."""
        members = self._members()
        assert members is not None
        own = Peer(name, "sim", int(name[1:]))
        peers = [Peer(node.name, node.host, node.port) for node in members.present]
        return self._scene.setting.config_of(own, (*[p for p in peers if p != own], own))
