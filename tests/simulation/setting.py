"""Cluster configuration generated from a seed, with a separate random stream per field.

To test a `Config` field with small or unusual values, add a line to `_CONFIG`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

from broker.config import Config, Peer
from broker.wire.placement import shard_of

_CONFIG: dict[str, Callable[[Random], Any]] = {
    "replay_commands_max": lambda random: random.choice([30, 100, 400, 200_000]),
    "log_bytes_max": lambda random: random.choice([2_000, 20_000, 64 << 20]),
    "sweep_entries_max": lambda random: random.choice([20, 100, 512]),
    "entry_commands_max": lambda random: random.choice([2, 10_000, 10_000]),
    "snapshot_part_bytes": lambda random: random.choice([100, 1000]),
    "snapshot_bytes_per_s": lambda random: random.choice([5_000, 64 << 20]),
    "move_client_uses_min": lambda random: random.choice([0, 1, 3, 20]),
    "write_thread_us": lambda random: random.choice([0, 5000, 5000]),
    "recent_results": lambda random: random.choice([1, 4, 4096]),
    "audit_ms": lambda random: random.choice([500, 2000, 60_000]),
}


@dataclass(frozen=True)
class Setting:
    """Cluster size, load and node configuration of one scenario."""

    nodes: int
    shards: int
    publishes_per_s: float  #: bursts per publisher, averaging two messages each
    config: dict[str, Any]
    zones: int = 0  #: the nodes are assigned to this many zones in turn

    @property
    def queues(self) -> list[str]:
        """Queue names: at least one on every shard except 0, with some sharing a shard."""
        left, names = set(range(self.shards - 1)), []
        for number in range(1000):
            name = f"q{number}"
            place = shard_of("/", name, self.shards - 1)
            if place in left or number == 0:
                names.append(name)
                left.discard(place)
            elif not left:
                return [*names, name]
        raise AssertionError("some shard takes no queue")

    def __str__(self) -> str:
        return f"{self.nodes} nodes x {self.shards} shards, {self.publishes_per_s:g} publishes/s"

    def configs(self) -> list[Config]:
        """Return the configuration of each node."""
        peers = tuple(Peer(f"n{i}", "sim", i) for i in range(1, self.nodes + 1))
        return [self.config_of(peer, peers) for peer in peers]

    def config_of(self, own: Peer, peers: tuple[Peer, ...]) -> Config:
        """Return the configuration of node `own` with the given peers."""
        return Config(
            node_id=own.id,
            cluster_nodes=peers,
            peer_port=own.peer_port,
            shards=self.shards,
            advertise_host=own.id,
            grace_ms=5000,
            zone=f"z{own.peer_port % self.zones}" if self.zones else "",
            **self.config,
        )


def draw_setting(seed: int) -> Setting:
    """Generate the cluster configuration for a seed."""

    def choose(name: str, *values: Any) -> Any:
        return Random(f"{seed}/setting/{name}").choice(values)

    return Setting(
        nodes=choose("nodes", 3, 3, 3, 5),
        shards=choose("shards", 3, 3, 8),
        publishes_per_s=choose("publishes_per_s", 0.5, 3.0, 15.0),
        config={
            name: draw(Random(f"{seed}/setting/config/{name}")) for name, draw in _CONFIG.items()
        },
    )
