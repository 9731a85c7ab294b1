"""Renders the reconnect storm block of the benchmarks page."""

from collections.abc import Callable, Sequence

from benchmarks import blocks
from benchmarks.crowd import CONNECTING, PROCESSES, StormResult

CLIENTS = 1000
ROWS: dict[str, Callable[[StormResult], str]] = {
    "Time to connect all clients": lambda seen: f"{seen.connect_s:.1f} s",
    "Time to recover after the kill": lambda seen: f"{seen.served_s:.1f} s",
    "Sessions lost": lambda seen: f"{seen.sessions_lost:,}",
    "Messages requeued": lambda seen: f"{seen.returned:,}",
    "Node CPU time per reconnection": lambda seen: f"{seen.node_ms:.1f} ms",
}


def block(storms: Sequence[StormResult], command: str, machine: str) -> str:
    """Return the method and results as Markdown, with one column per run."""
    lines = [
        ["Measurement", *("TLS and passwords" if seen.tls else "Plaintext" for seen in storms)]
    ]
    lines += [[what, *map(figure, storms)] for what, figure in ROWS.items()]
    return (
        f"{blocks.measured_with(command, machine)} {storms[0].clients:,} clients connect to the "
        f"leader of shard 0, {PROCESSES * CONNECTING} at a time, and each fetches a message. That "
        "node is then killed, so they all reconnect simultaneously.\n\n"
        f"{blocks.markdown(lines)}"
    )
