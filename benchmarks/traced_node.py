"""Variant of `raftmq node` that records each wakeup, and writes them to a file when it stops."""

import json
import time
from collections.abc import Callable
from pathlib import Path

from broker.cli import main
from broker.protocol import decode_operations
from broker.server.engine import Engine
from broker.server.node import Node
from broker.wire.peers import RaftRecord, decode_peer_frame
from raftlog.messages import decode_message

FILE = "wakeups.json"
TICK = "tick"


class Trace:
    """The wakeups of one node. Frames are decoded at the end, so that this adds little to them."""

    def __init__(self) -> None:
        self._wakeups: list[tuple[float, float, int, list[Callable[[], list[str]]]]] = []
        self._causes: list[Callable[[], list[str]]] = []
        self._is_awake = False

    def install(self) -> None:
        Node._run_iteration = self._timed(Node._run_iteration, [])
        Node._tick = self._timed(Node._tick, [TICK])
        peer_frame, client_frame = Engine.peer_frame, Engine.client_frame

        def on_peer_frame(engine: Engine, frame: bytes) -> None:
            self._causes.append(lambda: _records(frame))
            peer_frame(engine, frame)

        def on_client_frame(engine: Engine, identity: bytes, frame: bytes) -> None:
            self._causes.append(lambda: _operations(frame))
            client_frame(engine, identity, frame)

        Engine.peer_frame, Engine.client_frame = on_peer_frame, on_client_frame

    def _timed(self, method: Callable[[Node], None], names: list[str]) -> Callable[[Node], None]:
        def run(node: Node) -> None:
            if self._is_awake:  # a tick includes a loop iteration
                return method(node)
            self._is_awake, self._causes = True, [names.copy]
            counters = node.engine.counters
            at, fsyncs, began = time.time(), counters.commits, time.thread_time()
            method(node)
            cpu_s = time.thread_time() - began
            self._wakeups.append((at, cpu_s, counters.commits - fsyncs, self._causes))
            self._is_awake = False
            return None

        return run

    def save(self) -> None:
        """Write the Unix time, CPU seconds, fsyncs and names of the input of each wakeup."""
        rows = [
            (*figures, sorted({name for cause in causes for name in cause()}))
            for *figures, causes in self._wakeups
        ]
        Path(FILE).write_text(json.dumps(rows))


def _records(frame: bytes) -> list[str]:
    return [
        type(decode_message(each.message) if isinstance(each, RaftRecord) else each).__name__
        for each in decode_peer_frame(bytes(frame)).records
    ]


def _operations(frame: bytes) -> list[str]:
    return [type(each).__name__ for each in decode_operations(frame).operations]


if __name__ == "__main__":
    trace = Trace()
    trace.install()
    try:
        main()
    finally:
        trace.save()
