"""The block of `make bench-report` about many clients whose node dies."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tests.bench import blocks
from tests.bench.crowd import CONNECTING, PROCESSES, Crowd

CLIENTS = 1000
ROWS: dict[str, Callable[[Crowd], str]] = {
    "all are connected after": lambda seen: f"{seen.connect_s:.1f} s",
    "after the kill, all are served again after": lambda seen: f"{seen.served_s:.1f} s",
    "sessions lost": lambda seen: f"{seen.sessions_lost:,}",
    "messages that went back to the queue": lambda seen: f"{seen.returned:,}",
    "CPU of the nodes for a client that moves": lambda seen: f"{seen.node_ms:.1f} ms",
}


def block(crowds: Sequence[Crowd], command: str, machine: str) -> str:
    """The method and the figures, in Markdown: a column for each measurement."""
    lines = [["", *("TLS and passwords" if seen.tls else "clear text" for seen in crowds)]]
    lines += [[what, *map(figure, crowds)] for what, figure in ROWS.items()]
    return (
        f"`{command}` on {machine}. {crowds[0].clients:,} clients connect to the node that leads "
        f"shard 0, {PROCESSES * CONNECTING} at a time, and each takes a message. Then this node "
        "gets `kill -9`, and all move at once.\n\n"
        f"{blocks.markdown(lines)}"
    )
