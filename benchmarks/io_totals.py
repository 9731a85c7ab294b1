"""Counts a cluster's disk operations and the traffic between its nodes."""

import struct
import subprocess
from collections.abc import Iterable
from pathlib import Path

from tests.end_to_end.storage.stalls import build_library

DISK_TOTALS = struct.Struct("3q")
HEADER_BYTES = 52
"""The IPv4 and TCP headers of a segment, with timestamps."""


class DiskTotals:
    """The totals of all processes that are started with `environment`."""

    def __init__(self, folder: Path) -> None:
        self._file = folder / "disk-totals"
        self._file.write_bytes(bytes(DISK_TOTALS.size))
        self.environment = {
            "LD_PRELOAD": str(build_library(folder)),
            "DISK_TOTALS": str(self._file),
        }

    def read(self) -> tuple[int, ...]:
        """Return the fsyncs, the writes and their bytes."""
        return DISK_TOTALS.unpack(self._file.read_bytes())


def traffic_bytes(ports: Iterable[int]) -> int:
    """Return the bytes that both ends of the open connections to local ports have received."""
    ends = " or ".join(f"{end} 127.0.0.1:{port}" for port in ports for end in ("src", "dst"))
    words = subprocess.check_output(["ss", "--tcp", "--info", "--numeric", ends], text=True).split()
    weights = {"bytes_received": 1, "segs_in": HEADER_BYTES}
    fields = (word.partition(":") for word in words)
    return sum(weights[name] * int(value) for name, _, value in fields if name in weights)
