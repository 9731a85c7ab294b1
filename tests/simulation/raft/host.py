"""Simulated host of one Raft node. Its disk survives crashes; its node and machine do not.

    message, timer, proposal -> step -> Ready -> send messages
                                          |  the write takes some time; a crash meanwhile
                                          |  loses all of it or keeps all of it
                                          +-> send promises -> apply -> advance

Idle ticks are not simulated individually. The node skips all elapsed ticks before handling an
event, and a timer is set for the next tick that has an effect.
"""

from collections.abc import Callable
from functools import partial
from typing import Protocol

from raftlog.config import Config
from raftlog.errors import RaftError
from raftlog.membership import decode_change
from raftlog.memory_store import MemoryGroup
from raftlog.messages import (
    EntryKind,
    Membership,
    Message,
    Snapshot,
    decode_message,
    encode_message,
)
from raftlog.node import RawNode, ReadState, Ready
from raftlog.write import GroupWrite, Mark
from tests.simulation.raft.machine import Machine
from tests.simulation.world import World

WRITE_MS = (0.2, 2.0)
BATCH_DELAY_MS = 10.0


class Observer(Protocol):
    """Receives every event of a host; see `checks.py`."""

    def started(self, host: Host) -> None: ...
    def sends(self, host: Host, message: Message) -> None: ...
    def wrote(self, host: Host, ready: Ready) -> None: ...
    def applied(self, host: Host, ready: Ready) -> None: ...
    def stepped(self, host: Host) -> None: ...


class Disk(MemoryGroup):
    """In-memory log of the group, whose snapshots embed the state machine's state."""

    __slots__ = ()

    def snapshot(self) -> Snapshot:
        found = super().snapshot()
        if self.checkpoint is None:
            return found
        return Snapshot(found.index, found.term, found.membership, self.chunk(0))

    def commit(self, write: GroupWrite) -> None:
        """Validate a write and apply it atomically."""
        self.check(write)
        self.write(write)


class Host:
    """Runs one Raft node. `config` is called at each start; `tick_ms` includes clock drift."""

    def __init__(
        self,
        world: World,
        config: Callable[[int], Config],
        id: int,
        membership: Membership,
        observer: Observer,
        send: Callable[[Message], None],
        tick_ms: float,
    ) -> None:
        self.id = id
        self.disk = Disk(membership)
        self.node: RawNode | None = None
        self.machine = Machine()
        self.lives = 0
        self.paused = False
        self.tick_ms = tick_ms
        self.reads: list[ReadState] = []  #: confirmed reads waiting for the machine to catch up
        self.on_read: Callable[[Host, ReadState], None] = lambda host, read: None
        self._world, self._config, self._observer, self._send = world, config, observer, send
        self._chance = world.random_stream(f"host {id}")
        self._manner = world.random_stream(f"manner of host {id}")
        self._goes_on = False  #: see `_work_during_write`
        self._write_ms, self._slow_until, self._stalled_until = WRITE_MS, 0.0, 0.0
        self._apply_ms, self._lazy_until = 0.0, 0.0
        self._waiting: list[Callable[[RawNode], None]] = []  #: events buffered during a pause
        self._ready: Ready | None = None
        self._is_written = False  #: the write for `_ready` has completed
        self._ticked_ms = 0.0
        self._timer_ms = 0.0
        self._flush_waits = False  #: a call of `_flush` is scheduled

    # --- lifecycle ------------------------------------------------------------------------

    def start(self) -> None:
        """Start the node from the state on its disk."""
        if self.node is not None:
            return
        self.lives += 1
        self._goes_on = self._manner.random() < 0.5
        self.paused = False
        mark = self.disk.checkpoint
        applied = mark.index if mark is not None else 0
        self.machine = Machine() if mark is None else Machine.load(self.disk.chunk(0))
        self.node = RawNode(self._config(applied), self.disk)
        self._ready, self.reads, self._waiting = None, [], []
        self._ticked_ms = self._world.now - self._chance.random() * self.tick_ms
        self._timer_ms = float("inf")
        self._flush_waits = False
        self._observer.started(self)
        self._world.note(f"{self.id} starts, applied {applied}")
        self._settle(self.node)

    def crash(self) -> None:
        """Kill the process. A write in progress is either kept entirely or lost."""
        if self.node is None:
            return
        ready, written = self._ready, False
        self.node = None
        if (
            ready is not None
            and ready.must_sync
            and not self._is_written
            and self._chance.random() < 0.5
        ):
            self.disk.commit(self._write(ready))
            self._observer.wrote(self, ready)
            written = True
        self._world.note(f"{self.id} crashes{', its last write done' if written else ''}")

    def pause(self) -> None:
        """Suspend the host as SIGSTOP does."""
        self._world.note(f"{self.id} is paused")
        self.paused = True

    def resume(self) -> None:
        """Resume the host, processing its buffered events and a single missed tick."""
        if not self.paused:
            return
        self._world.note(f"{self.id} resumes")
        self.paused = False
        node = self.node
        if node is None:
            return
        self._ticked_ms = self._world.now - self.tick_ms
        waiting, self._waiting = self._waiting, []
        for act in [*waiting, lambda node: None]:
            self.take(act)

    def slow_disk(self, write_ms: float, for_ms: float) -> None:
        """Make each write take between 10% and 100% of `write_ms` for `for_ms`."""
        self._write_ms, self._slow_until = (write_ms / 10, write_ms), self._world.now + for_ms

    def stall_disk(self, for_ms: float) -> None:
        """Prevent new writes from completing until `for_ms` has passed."""
        self._stalled_until = self._world.now + for_ms

    def slow_machine(self, apply_ms: float, for_ms: float) -> None:
        """Make applying each Ready take up to `apply_ms` for `for_ms`."""
        self._apply_ms, self._lazy_until = apply_ms, self._world.now + for_ms

    def repair(self) -> None:
        """Clear all faults, and resume or restart the host."""
        self._slow_until = self._stalled_until = self._lazy_until = 0.0
        self.resume()
        self.start()

    # --- events ---------------------------------------------------------------------------

    def take(self, act: Callable[[RawNode], None]) -> None:
        """Run an action on the node now, or after it resumes if it is paused."""
        node = self.node
        if node is None:
            return
        if self.paused:
            self._waiting.append(act)
            return
        self._catch_up(node)
        act(node)
        self._settle(node)

    def receive(self, message: Message) -> None:
        """Deliver a message, occasionally passing it through the codec first."""
        if self._chance.random() < 0.05:
            message = decode_message(encode_message(message))
        self.take(lambda node: node.step(message))

    def attempt(self, act: Callable[[RawNode], object]) -> bool:
        """Run an action that Raft may reject, and return whether it was accepted."""
        if self.node is None or self.paused:
            return False
        self._catch_up(self.node)
        try:
            act(self.node)
        except RaftError as refusal:
            if self._world.tracing:
                self._world.detail(f"{self.id} rejects: {refusal}")
            return False
        finally:
            self._settle(self.node)
        return True

    def checkpoint(self, compact: bool, careful: bool) -> bool:
        """Write a checkpoint and optionally compact. `careful` keeps entries that followers
        need.
        """
        node, disk = self.node, self.disk
        if node is None or self.paused or self._ready is not None:
            return False
        whole = disk.checkpoint.index if disk.checkpoint is not None else 0
        index = self.machine.index
        if index > whole:
            mark = Mark(index, disk.term(index), node.membership, 1)
            chunk = (index, 0, self.machine.dump())
            disk.commit(GroupWrite(1, mark=mark, chunks=[chunk]))
            whole = index
        limit = min(whole, node.compactable_to()) if careful else whole
        if compact and limit >= disk.first_index():
            gone = range(disk.first_index(), limit + 1)
            disk.commit(GroupWrite(1, compact_to=limit, drop_entries=gone))
        return True

    # --- ticks ----------------------------------------------------------------------------

    def _catch_up(self, node: RawNode) -> None:
        due = int((self._world.now - self._ticked_ms) / self.tick_ms)
        if due > 0:
            self._ticked_ms += due * self.tick_ms
            idle = node.idle_ticks()
            if due <= idle:
                node.pass_ticks(due)
            else:
                node.pass_ticks(idle)
                for _ in range(due - idle):
                    node.tick()

    def _set_timer(self, node: RawNode) -> None:
        due = self._ticked_ms + (node.idle_ticks() + 1) * self.tick_ms + 1e-6
        if due < self._timer_ms:
            self._timer_ms = due
            life = self.lives
            self._world.at(due, lambda: self._timer(life, due))

    def _timer(self, life: int, due: float) -> None:
        node = self.node
        if self.lives != life or due != self._timer_ms or node is None:
            return
        self._timer_ms = float("inf")
        if not self.paused:
            self._catch_up(node)
            self._settle(node)

    # --- loop iterations ------------------------------------------------------------------

    def _settle(self, node: RawNode) -> None:
        """Process each Ready until none is left or one is pending, then run the checks."""
        while self._ready is None and node.has_ready():
            ready = self._ready = node.ready()
            self._is_written = False
            for message in ready.messages:
                self._send_checked(message)
            if ready.must_sync:
                self._later(self._disk_delay(), self._written, ready)
            else:
                self._promise(ready)
                self._apply(node, ready)
        if self._ready is not None and not self._is_written and self._ready.must_sync:
            self._work_during_write(node)
        if node.low_priority and not self._flush_waits:
            self._flush_waits = True
            self._world.after(BATCH_DELAY_MS, partial(self._flush, self.lives))
        self._observer.stepped(self)
        self._set_timer(node)

    def _work_during_write(self, node: RawNode) -> None:
        """Do the work that does not depend on the pending write, if enabled at this start."""
        if not self._goes_on:
            return
        self._observer.stepped(self)  # record the commit index before entries are applied
        ready = node.ready_without_write()
        for message in ready.messages:
            self._send_checked(message)
        self._learn(node, ready)
        self._serve_reads()

    def _flush(self, life: int) -> None:
        if self.lives == life:
            self._flush_waits = False
            self.take(RawNode.flush)

    def _later(self, delay_ms: float, act: Callable[[RawNode, Ready], None], ready: Ready) -> None:
        """Schedule the next step of a Ready. A pause delays it and a crash cancels it."""
        life = self.lives

        def go_on() -> None:
            node = self.node
            if self.lives != life or node is None:
                return
            if self.paused:
                self._world.after(5.0, go_on)
                return
            self._catch_up(node)
            act(node, ready)
            self._settle(node)

        self._world.after(delay_ms, go_on)

    def _disk_delay(self) -> float:
        now = self._world.now
        low, high = self._write_ms if now < self._slow_until else WRITE_MS
        return max(low + (high - low) * self._chance.random(), self._stalled_until - now)

    def _written(self, node: RawNode, ready: Ready) -> None:
        self.disk.commit(self._write(ready))
        self._is_written = True
        self._observer.wrote(self, ready)
        self._promise(ready)
        self._apply(node, ready)

    def _write(self, ready: Ready) -> GroupWrite:
        write = GroupWrite(1, hard_state=ready.hard_state, entries=ready.entries)
        snapshot = ready.snapshot
        if snapshot is None:
            return write
        count = 1 if snapshot.index else 0
        mark = Mark(snapshot.index, snapshot.term, snapshot.membership, count)
        chunks = [(snapshot.index, 0, snapshot.data)] if count else []
        return write._replace(install=mark, chunks=chunks)

    def _apply(self, node: RawNode, ready: Ready) -> None:
        if ready.committed and self._world.now < self._lazy_until:
            self._later(self._apply_ms * self._chance.random(), self._finish, ready)
        else:
            self._finish(node, ready)

    def _promise(self, ready: Ready) -> None:
        for message in ready.messages_after:
            self._send_checked(message)

    def _finish(self, node: RawNode, ready: Ready) -> None:
        self._learn(node, ready)
        self._ready = None
        node.advance(ready)
        self._serve_reads()

    def _learn(self, node: RawNode, ready: Ready) -> None:
        if ready.snapshot is not None and ready.snapshot.index:
            self.machine = Machine.load(ready.snapshot.data)
        for entry in ready.committed:
            if self._goes_on and entry.index <= self.machine.index:
                continue  # already applied during the write
            self.machine.apply(entry)
            if entry.kind == EntryKind.CHANGE:
                node.apply_conf_change(decode_change(entry.data))
        self._observer.applied(self, ready)
        self.reads += ready.read_states

    def _serve_reads(self) -> None:
        while self.reads and self.reads[0].index <= self.machine.index:
            self.on_read(self, self.reads.pop(0))

    def _send_checked(self, message: Message) -> None:
        self._observer.sends(self, message)
        self._send(message)
