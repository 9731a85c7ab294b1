"""Simulated node: the real engine, driven in the same way as by the real event loop.

During a disk write, incoming frames queue up, unless the write runs in a background thread and the
node keeps working. A crash during the write either loses it or, if the disk had just finished,
keeps it without the engine being notified.
"""

import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol

from broker.config import Config, Peer, raft_id
from broker.core.shard.opening import voters
from broker.core.shard.shard import Shard
from broker.server.engine import Engine
from broker.server.resources import MEMORY_SHARE
from broker.wire.commands import Batch
from broker.wire.pressure import DISK, MEMORY, Gauge
from raftlog.memory_store import MemoryStore
from raftlog.messages import EntryKind
from raftlog.write import GroupWrite
from tests.simulation.network import Network
from tests.simulation.steady_clock import SteadyClock
from tests.simulation.world import World
from tests.support.stored_bytes import stored_bytes

EPOCH_MS = 1_700_000_000_000
RESERVE = 1 << 30
"""Disk reserve, large enough that a full disk never evicts results, which the model forbids."""
WRITE_MS = (0.2, 1.0)
WAKE_MS = 0.1
"""Delay from a frame's arrival to the loop iteration that reads it and any later frames."""


class ClientEnd(Protocol):
    """Client end of a simulated link."""

    name: str

    def receive(self, identity: bytes, frame: bytes) -> None:
        """Process a frame from the node."""

    def has(self, identity: bytes) -> bool:
        """Return whether the client still uses the link with this identity."""

    def cut(self, identity: bytes) -> None:
        """Notify the client that the link with this identity has broken."""


class SimNode:
    """Simulated node. Its disk survives crashes, while its engine is recreated at each start."""

    def __init__(
        self,
        world: World,
        network: Network,
        config: Config,
        nodes: dict[str, SimNode],
        founding: Config | None = None,
    ) -> None:
        """Create a node. A joining node needs a founding node's configuration as `founding`."""
        self.name = config.node_id
        self.config = config
        self.host = config.peer(self.name).host  #: where it runs, whatever its settings claim
        self.others: Mapping[str, SimNode] = {}  #: the nodes of another environment
        self._endpoints: dict[str, tuple[str, int]] = {}
        self.engine: Engine | None = None
        self.boots = 0
        self.paused = False
        self.held = False  #: stays down or paused until `repair` is called
        self.clients: dict[bytes, ClientEnd] = {}
        self.clock_skew_ms = 0
        self.clock = SteadyClock(world)
        self.on_turn: Callable[[SimNode, list[Shard]], None] = lambda node, shards: None
        self._world, self._network, self._nodes = world, network, nodes
        self._chance = world.random_stream(self.name)
        self._write_ms, self._slow_until, self._stalled_until = WRITE_MS, 0.0, 0.0
        self._capacity = 0  #: disk capacity; 0 means unlimited
        self._reserve = RESERVE
        self._free_memory = 0  #: 0 means unlimited
        self.wiped = False  #: the disk was lost
        self.gone = False  #: the cluster has dismissed this node
        self._cluster_id = (founding or config).cluster_id
        self._first_nodes: tuple[Peer, ...] = ()
        self.incarnation = 0
        self.disk = MemoryStore({} if founding else voters(config), self._disk_id(0))
        self._inbox: list[Callable[[Engine], None]] = []
        self._busy = False  #: the loop is blocked on a disk write
        self._writing_ms = 0.0
        self._writing: list[GroupWrite] = []  #: writes in progress
        self._tick_waits = False
        self._awake = False
        self._flush_at: float | None = None  #: when `_flush` is due
        self._idle_ticks, self._passed = 1, 0  #: ticks that may pass, and have passed, unprocessed
        self._has_ticked = False  #: the current loop iteration began with a tick
        self._ended_in_pause = False
        self._touched: list[Shard] = []  #: shards changed by the current loop iteration
        self.dies_installing_ms = 0.0  #: downtime of a crash at the next snapshot installation
        self.died_installing = self.writes = self.ticks = 0
        self.installed = 0  #: number of snapshots installed

    @property
    def raft_id(self) -> int:
        return raft_id(self.name, self.incarnation)

    def _disk_id(self, number: int) -> bytes:
        return f"{self.name}/{number}".encode()

    # --- lifecycle ------------------------------------------------------------------------

    def start(self) -> None:
        """Start the node, or restart it after a crash."""
        assert self.engine is None
        self.boots += 1
        self._world.note(f"{self.name} starts")
        self.engine = Engine(
            self.config,
            boot=self.boots,
            now_ms=int(self.clock.now),
            store=self.disk,
            random=self._chance,
            cluster_id=self._cluster_id,
            first_nodes=self._first_nodes,
            incarnation=self.incarnation,
            log=lambda text: self._world.note(f"{self.name}: {text}"),
        )
        self._endpoints = self.engine.endpoints()
        self._inbox, self._busy, self._tick_waits, self.paused = [], False, False, False
        self._awake = self._ended_in_pause = False
        self._flush_at, self._idle_ticks, self._passed = None, 1, 0
        self.on_turn(self, list(self.engine.shards.values()))
        self._tick(self.boots)

    def crash(self) -> None:
        """Kill the process. Its peers and clients see their connections reset."""
        self._world.note(f"{self.name} crashes")
        self.engine = None
        if self._writing and self._chance.random() < 0.5:
            self._write(self._writing)  # the write completed just before the crash
        self._writing = []
        self.clients = {}
        for node in self._nodes.values():
            if node is not self:
                node.take(lambda engine, name=self.name: engine.peer_reset(name))  # type: ignore[misc]

    def crash_for(self, down_ms: float) -> bool:
        """Crash the node and restart it after `down_ms`. Return False if it is already down."""
        if self.engine is None:
            return False
        self.crash()
        self._world.after(down_ms, self.restart)
        return True

    def restart(self) -> None:
        """Start the node unless it is running, dismissed or held down."""
        if self.engine is None and not self.gone and not self.held:
            self.start()

    def lose_disk(self) -> None:
        """Kill the process and replace its disk with an empty one."""
        if self.engine is not None:
            self._writing = []
            self.crash()
        self._world.note(f"the disk of {self.name} is lost")
        self.wiped = True
        founder = self.config.cluster_id == self._cluster_id
        self.disk = MemoryStore(voters(self.config) if founder else {}, self._disk_id(1))

    def _leave(self, engine: Engine) -> None:
        """Stop the node after the cluster has dismissed it."""
        assert engine.verdict is not None
        self._world.note(f"{self.name} ends as {engine.verdict.state.value}")
        self.gone = True
        self.crash()

    def pause(self) -> None:
        """Suspend the node as SIGSTOP does. Incoming frames are buffered."""
        self._world.note(f"{self.name} is paused")
        self.paused = True

    def resume(self) -> None:
        """Resume a suspended node, as SIGCONT does."""
        if self.paused and not self.held:
            self._world.note(f"{self.name} resumes")
            self.paused = False
            if self._ended_in_pause:
                self._ended_in_pause = False
                self._end(self.boots)
            self._begin()

    # --- environment ----------------------------------------------------------------------

    def slow_disk(self, write_ms: float, for_ms: float) -> None:
        """Make each write take between 10% and 100% of `write_ms` for `for_ms`."""
        self._write_ms, self._slow_until = (write_ms / 10, write_ms), self._world.now + for_ms

    def stall_disk(self, for_ms: float) -> None:
        """Prevent new writes from completing until `for_ms` has passed."""
        self._stalled_until = self._world.now + for_ms

    def fill_disk(self, reserves: float, reserve: int = RESERVE) -> None:
        """Fill the disk until only `reserves` times the reserve is free; 0 frees the disk."""
        self._capacity = reserves and stored_bytes(self.disk) + int(reserves * reserve)
        self._reserve = reserve

    def fill_memory(self, reserves: float) -> None:
        """Use memory until only `reserves` times the reserve is free; 0 frees the memory."""
        self._free_memory = int(reserves * RESERVE)

    def hold(self) -> None:
        """Ignore scheduled restarts and resumptions until `repair` is called."""
        self.held = True

    def repair(self) -> None:
        """Clear the node's disk and process faults, and resume or restart it."""
        self.held, self._capacity, self._free_memory = False, 0, 0
        self._slow_until = self._stalled_until = self.dies_installing_ms = 0.0
        self.resume()
        self.restart()

    def _disk_delay(self) -> float:
        now = self._world.now
        low, high = self._write_ms if now < self._slow_until else WRITE_MS
        return max(low + (high - low) * self._chance.random(), self._stalled_until - now)

    def latest_entry_ms(self) -> int:
        """Return the latest entry timestamp in the node's logs, including writes in progress."""
        entries = [entry for write in self._writing for entry in write.entries]
        for log in self.disk.storages.values():
            first, end = log.first_index(), log.last_index() + 1
            entries += log.entries(first, end, sys.maxsize) if first < end else []
        data = [entry.data for entry in entries if entry.kind == EntryKind.NORMAL and entry.data]
        return max((Batch(each).now_ms for each in data), default=0)

    def _unix_ms(self) -> int:
        return EPOCH_MS + int(self._world.now) + self.clock_skew_ms

    def _tick(self, boot: int) -> None:
        if self.engine is None or self.boots != boot:
            return
        self._passed = min(self._passed + 1, self._idle_ticks)
        is_due = self._passed == self._idle_ticks or self.engine.needs_tick
        if is_due and not self.paused and not self._tick_waits:
            self._tick_waits = True  # a blocked loop coalesces its missed ticks into one
            self.take(self._tick_engine)
        self._world.after(self.config.tick_ms, lambda: self._tick(boot))

    def _tick_engine(self, engine: Engine) -> None:
        self._tick_waits = False
        self.ticks += 1
        engine.tick(int(self.clock.now), self._unix_ms(), self._passed)
        self._idle_ticks, self._passed, self._has_ticked = 1, 0, True
        self._endpoints = engine.endpoints()
        self._measure(engine)

    def _measure(self, engine: Engine) -> None:
        gauges = []
        if capacity := self._capacity:
            used = engine.pressure.stored_bytes = stored_bytes(self.disk)
            free = max(0, capacity - used)
            gauges.append(Gauge(resource=DISK, capacity=capacity, free=free, reserve=self._reserve))
        if free := self._free_memory:
            limit = MEMORY_SHARE * RESERVE
            gauges.append(Gauge(resource=MEMORY, capacity=limit, free=free, reserve=RESERVE))
        engine.note_resources(gauges)

    # --- frames ---------------------------------------------------------------------------

    def take(self, act: Callable[[Engine], None]) -> None:
        """Queue an action on the engine for the next loop iteration."""
        if self.engine is None:
            return
        self._inbox.append(act)
        if not self._busy and not self.paused and not self._awake:
            self._awake = True
            self._world.after(WAKE_MS, self._wake)

    def _wake(self) -> None:
        if self._awake:
            self._awake = False
            self._begin()

    def connect(self, client: ClientEnd, identity: bytes) -> bool:
        """Accept a client's connection. Return False if the node is down."""
        if self.engine is None:
            return False
        self.clients[identity] = client
        return True

    def _begin(self) -> None:
        """Run loop iterations until there is no work or the loop blocks on a write."""
        while (engine := self.engine) is not None and not self._busy and not self.paused:
            inbox, self._inbox = self._inbox, []
            if self._idle_ticks > 1:
                engine.set_time(int(self.clock.now), self._unix_ms())
            for act in inbox:
                act(engine)
            if engine.verdict is not None:
                self._leave(engine)
                return
            self._flush_soon(engine)
            if self._writing:
                has_work = engine.run_during_write(self._unix_ms(), int(self.clock.now))
                self.on_turn(self, list(engine.shards.values()))
                self._send(engine)
                if has_work or self._inbox:
                    continue
                self._flush_soon(engine)
                return
            if not engine.has_work():
                self._send(engine)
                if self._has_ticked:
                    self._has_ticked, self._idle_ticks = False, engine.idle_ticks()
                return
            writes = engine.begin(self._unix_ms(), int(self.clock.now))
            # An iteration changes only the shards that produced a Ready.
            self._touched = [shard for shard, _ in engine._turns._readies]
            self._send(engine)
            if engine.apply_durable() or writes:
                self.on_turn(self, self._touched)  # update the checkers before any response is sent
                self._send(engine)
            if not writes:
                self._finish_turn(engine)
                continue
            self._busy, self._writing = not engine.disk.wants_thread, writes
            if self._crash_if_installing(writes):
                return
            if not self._busy:
                engine.wait_for_disk()
            self._writing_ms = self._disk_delay()
            self._world.after(self._writing_ms, partial(self._end, self.boots))

    def _flush_soon(self, engine: Engine) -> None:
        if not engine.low_priority:
            self._flush_at = None
        elif self._flush_at is None:
            at = self._flush_at = self._world.now + self.config.batch_delay_ms
            self._world.after(self.config.batch_delay_ms, partial(self._flush, at))

    def _flush(self, at: float) -> None:
        if self._flush_at == at:
            self._flush_at = None
            self.take(Engine.flush_delayed)

    def _crash_if_installing(self, writes: list[GroupWrite]) -> bool:
        """Crash and return True if a crash is armed and these writes install a snapshot."""
        if self.dies_installing_ms and any(write.install is not None for write in writes):
            down_ms, self.dies_installing_ms = self.dies_installing_ms, 0.0
            self.died_installing += 1
            self.crash_for(down_ms)
            return True
        return False

    def _write(self, writes: list[GroupWrite]) -> None:
        self.disk.write(writes)
        self.writes += 1
        self.installed += sum(
            write.install is not None and write.install.index > 0 for write in writes
        )

    def _end(self, boot: int) -> None:
        """Complete the write in progress, or defer that until a suspended node resumes."""
        engine = self.engine
        if self.boots != boot or engine is None:
            return  # the node crashed during the write
        if self.paused:
            self._ended_in_pause = True
            return
        self._write(self._writing)
        self._busy, self._writing = False, []
        self._finish_turn(engine)
        engine.record_write(int(1000 * self._writing_ms))
        self._begin()

    def _finish_turn(self, engine: Engine) -> None:
        engine.acknowledge_writes()
        self._send(engine)
        engine.end()
        self.on_turn(self, self._touched)
        self._send(engine)

    def _send(self, engine: Engine) -> None:
        for target, frame in engine.peer_frames():
            self._send_peer(target, frame)
        for target, frame in engine.part_frames():
            self._send_peer(target, frame, parts=True)
        for identity, frame in engine.client_frames():
            client = self.clients.get(identity)
            if client is None or not client.has(identity):
                self.clients.pop(identity, None)
                engine.client_lost(identity)
                continue
            self._network.send(
                self.name,
                client.name,
                lambda client=client, identity=identity, frame=frame: client.receive(  # type: ignore[misc]
                    identity, frame
                ),
                lambda client=client, identity=identity: client.cut(identity),  # type: ignore[misc]
            )

    def _route(self, target: str) -> SimNode | None:
        """Return the node at the address that this one dials. Each name has its own port."""
        if target not in self._endpoints:
            self._endpoints = self.engine.endpoints()
        host, _ = self._endpoints.get(target, ("", 0))
        for nodes in self._nodes, self.others:
            if target in nodes and nodes[target].host == host:
                return nodes[target]
        return None

    def _send_peer(self, target: str, frame: bytes, *, parts: bool = False) -> None:
        node = self._route(target)
        if node is None:
            return  # listed as a member, but never started, or not at that address

        def deliver() -> None:
            node.take(partial(node.receive, frame))

        self._network.send(self.name, target, deliver, parts=parts)

    def receive(self, frame: bytes, engine: Engine) -> None:
        """Pass a peer's frame to the engine."""
        engine.peer_frame(frame)
