"""Drives one engine step by step, without sockets."""

import random

from broker import protocol as p
from broker.config import Config, raft_id
from broker.server.engine import Engine
from raftlog.memory_store import MemoryStore

CLIENT = b"client"
TURNS_MAX = 100
TICKS_MAX = 200


class LoneNode:
    """An engine and its disk, stepped manually; `send` returns one client's responses."""

    def __init__(self, config: Config, disk: MemoryStore | None = None) -> None:
        """Start a node and run it until it is ready; pass `disk` to restart an earlier node."""
        me = [raft_id(config.node_id)]
        self.disk = disk or MemoryStore(dict.fromkeys(range(config.shards), me))
        self.engine = Engine(config, boot=1, now_ms=0, store=self.disk, random=random.Random(1))
        self.now_ms = 0
        while not self.engine.readiness()[0]:
            assert self.now_ms < TICKS_MAX * config.tick_ms, self.engine.readiness()
            self.now_ms += config.tick_ms
            self.engine.tick(self.now_ms)
            self.turns()

    def turns(self, client: bytes = CLIENT) -> list[p.AnyAnswer]:
        """Process all pending work and return the responses sent to `client`."""
        told = self._responses(client)
        for _ in range(TURNS_MAX):
            if not self.engine.has_work():
                return told
            self.disk.write(self.engine.begin(self.now_ms))
            self.engine.acknowledge_writes()
            self.engine.end()
            told += self._responses(client)
        raise AssertionError("the engine never became idle")

    def _responses(self, client: bytes) -> list[p.AnyAnswer]:
        return [
            answer
            for identity, frame in self.engine.client_frames()
            if identity == client
            for answer in p.decode_answers(frame)
        ]

    def send(self, *operations: p.AnyOperation) -> list[p.AnyAnswer]:
        self.engine.client_frame(CLIENT, p.encode_operations(1, list(operations)))
        return self.turns()


def hello(grace_ms: int) -> p.Hello:
    return p.Hello(p.VERSION, 0, b"a secret token!!", "/", "guest", {}, grace_ms, {})
