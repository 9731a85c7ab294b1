"""Optional liveness phase in which only a majority of the nodes is healthy.

    faults -> a majority is healed and must do all the work -> all nodes are healed

As many nodes stay broken as possible while every shard keeps a majority of its voters. If the
membership has changed, it must settle first, or the phase is skipped. Clients may also connect to
broken nodes, which must report that they cannot serve so that the clients move elsewhere.
"""

from typing import TYPE_CHECKING

from tests.simulation.network import FOREVER, between
from tests.simulation.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.client import SimClient
    from tests.simulation.scenario import Scenario

SHARE = 0.4
"""Approximate fraction of seeds that include this phase."""
PROGRESS_MS = 60_000.0
"""Time allowed for the majority to make progress.

It covers several overlapping delays: a client trying four silent nodes for 1.5 s each, four failed
elections of 2 s each, and sessions of lost nodes, which are detected after 3 s and closed 5 s
later. A lock may also wait for a 15 s lease that restarts under a new leader.
"""
SETTLE_MS = 20_000.0
REPLAY_MS = 5.0
"""Time for a restarted node to replay its logs and learn the current voters."""
POLL_MS = 500.0
AGAIN_MS = 15_000.0
"""Time after which an undelivered probe is republished, as a delayed purge may have removed it."""

FAILURE_MODES = (
    "crashed",
    "paused",
    "cut off",  # from all other nodes
    "deaf",  # can send to other nodes, but not receive
    "mute",  # can receive from other nodes, but not send
    "bridge",  # reaches only one node of the majority, which relays its messages
    "full disk",
    "full memory",
)


class MajorityPhase:
    """Majority phase of one scenario, with its own random stream."""

    def __init__(self, scene: Scenario) -> None:
        self._scene = scene
        self._chance = scene.world.random_stream("majority")
        self.wanted = self._chance.random() < SHARE
        self.broken: dict[str, str] = {}  #: node -> failure mode
        self.took_ms = 0.0
        self._sent: dict[tuple[str, str], tuple[int, bytes, float]] = {}
        """(client, queue) -> (publishing session, payload, publish time) of the probe message."""

    def run(self) -> None:
        """Heal a majority and break the other nodes. Raise `Violation` if the work stalls."""
        scene = self._scene
        if not self.wanted or not self._settles():
            return
        scene.heal()
        scene.until(scene.world.now + REPLAY_MS)
        minority = self._minority()
        if not minority:
            return  # a two-node cluster cannot lose a node
        majority = [name for name in self._members() if name not in minority]
        self._chance.shuffle(majority)
        for name in minority:
            self._break(name, majority)
        scene.world.note(f"healthy: {', '.join(majority)}; broken: {self.broken}")
        start = scene.world.now
        while lacking := self._unfinished():
            if scene.world.now >= start + PROGRESS_MS:
                text = f"{self.broken}, after {PROGRESS_MS:g} ms: {'; '.join(lacking)}"
                raise Violation("liveness of a majority", text)
            scene.until(scene.world.now + POLL_MS)
        self.took_ms = scene.world.now - start

    # --- breaking the minority ------------------------------------------------------------

    def _settles(self) -> bool:
        """Wait for any membership changes to finish, and return whether they did."""
        scene = self._scene
        if not any(scene.counts[kind] for kind in scene.changes):
            return True
        scene.heal()
        end = scene.world.now + SETTLE_MS
        while scene.operator.busy or not scene.operator.is_cluster_healthy():
            if scene.world.now >= end:
                return False
            scene.until(scene.world.now + POLL_MS)
        return True

    def _members(self) -> list[str]:
        """Return the names of the cluster members, excluding learners."""
        zero = self._voters()[0]
        return [name for name, node in self._scene.nodes.items() if node.raft_id in zero]

    def _voters(self) -> dict[int, set[int]]:
        """Return the voters of each shard according to its most up-to-date replica."""
        replicas = [
            shard
            for node in self._scene.nodes.values()
            if node.engine is not None
            for shard in node.engine.shards.values()
        ]
        replicas.sort(key=lambda shard: shard.applied)
        return {shard.number: {*shard.raft.membership.voters} for shard in replicas}

    def _minority(self) -> list[str]:
        """Choose as many random members as can fail without any shard losing its quorum."""
        members, left = self._members(), list(self._voters().values())
        names: list[str] = []
        for name in self._chance.sample(members, len(members)):
            ids = {self._scene.nodes[other].raft_id for other in [*names, name]}
            if all(2 * len(voters - ids) > len(voters) for voters in left):
                names.append(name)
        return names

    def _break(self, name: str, majority: list[str]) -> None:
        scene, chance = self._scene, self._chance
        node, way = scene.nodes[name], chance.choice(FAILURE_MODES)
        others = [other for other in scene.nodes if other != name]
        self.broken[name] = way
        if way == "crashed":
            node.hold()
            node.crash()
            return
        if way == "paused":
            node.hold()
            node.pause()
            return
        if way.startswith("full"):
            fill = node.fill_disk if way == "full disk" else node.fill_memory
            fill(0.5)
            return
        known = majority[0] if way == "bridge" else ""
        to = [(name, other) for other in others if other != known and way != "deaf"]
        back = [(other, name) for other in others if other != known and way != "mute"]
        scene.network.block([*to, *back], FOREVER)
        if known:
            self.broken[name] += f" to {known}"
        if chance.random() < 0.5:
            self.broken[name] += ", no clients"
            scene.network.block(between([name], scene.clients), FOREVER)

    # --- required progress ----------------------------------------------------------------

    def _unfinished(self) -> list[str]:
        """Describe the work that the majority has not finished. Clients must find it unaided."""
        scene = self._scene
        lacking = [
            f"shard {number} has no leader in service"
            for number in range(scene.setting.shards)
            if not self._is_led(number)
        ]
        for client in scene.clients.values():
            if not client.core.in_service or client.core.unanswered:
                lacking.append(f"{client.name} waits for {client.core.unanswered} answers")
            if client.publishing:
                lacking += [text for queue in scene.queues if (text := self._probe(client, queue))]
        return lacking + scene.required_work()

    def _is_led(self, number: int) -> bool:
        """Return whether the shard has a serving leader that can reach a majority."""
        return any(
            (shard := node.engine.shards.get(number)) is not None and shard.in_service
            for node in self._scene.nodes.values()
            if node.engine is not None
            and (
                node.name not in self.broken
                or self.broken[node.name].startswith(("bridge", "full"))
            )
        )

    def _probe(self, client: SimClient, queue: str) -> str:
        """Publish one probe message per session and describe its state, or "" once delivered."""
        history, now = self._scene.history, self._scene.world.now
        session, payload, sent = self._sent.get((client.name, queue), (0, b"", now))
        if payload in history.delivered:
            return ""
        if payload in history.confirmed:
            if now - sent < AGAIN_MS or not client.may_publish:
                return f"{payload!r} is not delivered"
            session = 0
        if payload in history.rejected:  # a disk-full report was still in effect
            session = 0
        if session != client.sessions and client.may_publish:
            payload = client.publish(queue, priority=9)
            self._sent[client.name, queue] = (client.sessions, payload, now)
        return f"{payload!r} of {client.name} for {queue} is not confirmed"
