"""An in-process three-node cluster with virtual time and in-memory disks, for short tests.

    three_nodes = ThreeNodes()          starts all nodes and waits until they are ready
    three_nodes.send(p.Publish(...))     sends as a client of n1 and returns the responses
    three_nodes.run(ticks)              advances the clock

Frames are delivered immediately and in order. A node whose engine raises a fatal error is removed,
and the error is stored in `ended`. Writes take no time, except on the nodes listed in `write_ms`.
"""

import random
from collections.abc import Callable, Collection, Sequence

import msgspec

from broker import protocol as p
from broker.config import Config, Peer
from broker.core.cluster.members.membership import NodeList
from broker.core.sessions.logins import LOCAL, ClientAuth
from broker.core.sessions.service import Service
from broker.core.shard.opening import voters
from broker.core.shard.shard import Shard
from broker.errors import StateDiffers
from broker.server.engine import Engine
from broker.wire.peers import AnyRecord, decode_peer_frame, encode_peer_frame
from raftlog.memory_store import MemoryStore
from raftlog.write import GroupWrite

CLIENT = b"client"
ROUNDS_MAX = 10_000
NODES = ("n1", "n2", "n3")


class ThreeNodes:
    """A cluster of n1, n2 and n3, with a default client connected to n1."""

    def __init__(
        self,
        *,
        shards: int = 2,
        audit_ms: int = 1000,
        doors: dict[str, ClientAuth] | None = None,
        disks: Callable[[Config], MemoryStore] | None = None,
        nodes: Sequence[str] = NODES,
        host: str = "here",
        without: Collection[str] = (),
        older: dict[str, int] | None = None,
        on_frame: Callable[[str, str, bytes], bytes] = lambda source, target, frame: frame,
        **settings: int,
    ) -> None:
        """Start the nodes and run until they are ready.

        Args:
            doors: Client authentication of each node, keyed by node name.
            disks: Factory for each node's store. By default the stores are empty.
            nodes: Node names, which must include n1.
            host: Host name in the nodes' peer addresses.
            without: Nodes that are not started yet.
            older: Feature level of each node that acts as an earlier release. Remove a node from
                `self.older` to upgrade it.
            settings: Other fields of `Config`.
        """
        peers = tuple(Peer(name, host, number) for number, name in enumerate(nodes, 1))
        self.configs = {
            peer.id: Config(
                node_id=peer.id,
                cluster_nodes=peers,
                peer_port=peer.peer_port,
                shards=shards,
                advertise_host=peer.id,
                audit_ms=audit_ms,
                **settings,  # type: ignore[arg-type]
            )
            for peer in peers
        }
        self.now_ms = 0
        self.clocks: dict[str, int] = {}  #: clock offset of each node, in ms
        self.logs: list[str] = []
        self.ended: dict[str, Exception] = {}
        self.told: list[p.AnyAnswer] = []
        self.on_frame = on_frame
        self.older = older or {}
        #: `on_client` receives (node, identity, responses) for all but the default client.
        self.doors = doors or {}
        self.on_client: Callable[[str, bytes, list[p.AnyAnswer]], object] | None = None
        empty = lambda c: MemoryStore(voters(c), f"disk of {c.node_id}".encode())  # noqa: E731
        self.disks = {name: (disks or empty)(config) for name, config in self.configs.items()}
        self.engines: dict[str, Engine] = {}
        self.boots = 0
        self.incarnations: dict[bytes, int] = {}  #: by disk ID; 0 by default
        self.flushes_at_once = True  #: if false, low-priority work waits for the next tick
        self.write_ms: dict[str, float] = {}  #: duration of each background write, by node
        self.writing: dict[str, tuple[int, list[GroupWrite]]] = {}  #: start time and batch
        self._sent = False
        for name in nodes:
            if name not in without:
                self.start(name)
        self.run_until(lambda: all(e.readiness()[0] for e in self.engines.values()))

    def start(self, name: str) -> Engine:
        """Start or restart a node on its existing disk."""
        self.boots += 1
        self.writing.pop(name, None)
        engine = self.engines[name] = Engine(
            self.configs[name],
            boot=self.boots,
            now_ms=self.now_ms,
            store=self.disks[name],
            incarnation=self.incarnations.get(self.disks[name].disk_id, 0),
            random=random.Random(self.boots),
            log=lambda text: self.logs.append(f"{name}: {text}"),
            auth=self.doors.get(name, LOCAL),
        )
        return engine

    def run(self, ticks: int) -> None:
        """Advance the clock by `ticks` ticks, processing all work after each one."""
        for _ in range(ticks):
            self.now_ms += self.configs["n1"].tick_ms
            for name in tuple(self.engines):
                self._do(name, self._tick(name))
            self._run_until_idle()

    def run_until(self, condition: Callable[[], bool], ticks: int = 400) -> None:
        """Run until `condition` holds; fail after `ticks` ticks."""
        for _ in range(ticks):
            if condition():
                return
            self.run(1)
        raise AssertionError(f"not within {ticks} ticks: {self.logs[-10:]}")

    def send(self, *operations: p.AnyOperation) -> list[p.AnyAnswer]:
        """Send as the default client, process all work, and return the responses."""
        self.told = []
        self.send_as("n1", CLIENT, *operations)
        self._run_until_idle()
        return self.told

    def send_as(self, node: str, identity: bytes, *operations: p.AnyOperation) -> None:
        """Pass a client's operations to a node without running the cluster."""
        frame = p.encode_operations(1, list(operations))
        self._do(node, lambda engine: engine.client_frame(identity, frame))

    def leader_of(self, shard: int) -> str:
        """Return the name of the node that is the shard's active leader."""
        (name,) = [name for name, e in self.engines.items() if e.shards[shard].in_service]
        return name

    def leader_replica(self, shard: int) -> Shard:
        """Return the leader's replica of the shard."""
        return self.engines[self.leader_of(shard)].shards[shard]

    def lose(self, node: str, identity: bytes) -> None:
        """Notify a node that a client's connection was lost."""
        self._do(node, lambda engine: engine.client_lost(identity))

    def _tick(self, name: str) -> Callable[[Engine], None]:
        return lambda engine: engine.tick(self.now_ms, self._unix_ms(name))

    def _unix_ms(self, name: str) -> int:
        return self.now_ms + self.clocks.get(name, 0)

    def _run_until_idle(self) -> None:
        for _ in range(ROUNDS_MAX):
            busy = [self._turn(name) for name in tuple(self.engines) if name in self.engines]
            # A node that already ran in this pass may since have received more to do.
            sent, self._sent = self._sent, False
            if sent or any(busy) or any(map(self._has_work, self.engines)):
                continue
            low_priority = [e for e in self.engines.values() if _has_low_priority_work(e)]
            if not low_priority or not self.flushes_at_once:
                return
            for engine in low_priority:
                engine.flush()
        raise AssertionError("the cluster never became idle")

    def _has_work(self, name: str) -> bool:
        return name not in self.writing and self.engines[name].has_work()

    def _step_during_write(self, name: str) -> bool:
        engine, (began_ms, writes) = self.engines[name], self.writing[name]
        if self.now_ms - began_ms < self.write_ms.get(name, 0):
            has_work = engine.run_during_write(self._unix_ms(name), self.now_ms)
            return self._send(name) or has_work
        del self.writing[name]
        self._end_round(name, engine, writes)
        engine.record_write(1000 * (self.now_ms - began_ms))
        return True

    def _turn(self, name: str) -> bool:
        if name in self.writing:
            return self._step_during_write(name)
        if self.engines[name].has_work() and not self._do(name, self._round(name)):
            return False
        return name in self.engines and self._send(name)

    def _round(self, name: str) -> Callable[[Engine], None]:
        def act(engine: Engine) -> None:
            writes = engine.begin(self._unix_ms(name), self.now_ms)
            self._send(name)
            if name in self.engines and engine.apply_durable():
                self._send(name)
            if writes and name in self.write_ms:
                self.writing[name] = self.now_ms, writes
                engine.wait_for_disk()
            else:
                self._end_round(name, engine, writes)

        return act

    def _end_round(self, name: str, engine: Engine, writes: list[GroupWrite]) -> None:
        self.disks[name].write(writes)
        if (
            engine.acknowledge_writes() and name in self.engines
        ):  # the node may have failed while sending
            self._send(name)
        engine.end()

    def _send(self, name: str) -> bool:
        """Deliver a node's outgoing frames; return whether it sent any or has more work."""
        engine = self.engines[name]
        frames = engine.peer_frames() + engine.part_frames()
        self._sent = self._sent or bool(frames)
        for target, frame in frames:
            data = self.on_frame(name, target, self._with_common_features(name, target, frame))
            if data and target in self.engines:  # b"" means that the frame was dropped
                self._do(target, lambda other, data=data: other.peer_frame(data))  # type: ignore[misc]
        for identity, frame in engine.client_frames():
            if identity == CLIENT:
                self.told += p.decode_answers(frame)
            elif self.on_client is not None:
                self.on_client(name, identity, p.decode_answers(frame))
        return bool(frames) or (name not in self.writing and engine.has_work())

    def _with_common_features(self, source: str, target: str, frame: bytes) -> bytes:
        """Lower the level in both directions, so that an older node enables no feature either."""
        level = self.older.get(source) or self.older.get(target)
        if level is None:
            return frame
        lowered = msgspec.structs.replace(decode_peer_frame(frame), features=int(level))
        return encode_peer_frame(lowered)

    def _do(self, name: str, act: Callable[[Engine], None]) -> bool:
        try:
            act(self.engines[name])
        except StateDiffers as error:
            self.ended[name] = error
            del self.engines[name]
            return False
        return True


def _has_low_priority_work(engine: Engine) -> bool:
    return engine.low_priority or any(each.raft.low_priority for each in engine.shards.values())


def service_of[S: Service](engine: Engine, kind: type[S]) -> S:
    """Return the engine's service of the given class."""
    (service,) = [each for each in engine._clients.services.all if isinstance(each, kind)]
    return service


def hello() -> p.Hello:
    return p.Hello(p.VERSION, 0, b"a secret token!!", "/", "guest", {}, 0, {})


def drop_records(frame: bytes, is_lost: Callable[[AnyRecord], bool]) -> bytes:
    """Return the frame without the matching records, so that their loss goes undetected."""
    opened = decode_peer_frame(frame)
    kept = [record for record in opened.records if not is_lost(record)]
    return encode_peer_frame(msgspec.structs.replace(opened, records=kept))


def write_older_logs(monkeypatch) -> None:
    """Record no feature level and leave the replicas uneven, like releases before 0.2.0."""
    monkeypatch.setattr("broker.core.cluster.limits.raise_level", lambda cluster, shard: None)
    monkeypatch.setattr(NodeList, "_spread_first_copies", lambda self: None)
