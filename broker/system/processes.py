"""Identifies a process across machines and containers, and checks whether it still exists."""

import os
import socket
import zlib
from pathlib import Path
from typing import Final

_PID_NAMESPACE: Final = "/proc/self/ns/pid"


def pid_namespace() -> str:
    """Identify the container or machine in which this process's ID is unique, or return ""."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()
        return f"{zlib.crc32(f'{boot}{os.stat(_PID_NAMESPACE).st_ino}'.encode()):08x}"
    except OSError:
        return ""


def has_exited(hostname: str | None, pid: str | None, namespace: str | None) -> bool:
    """Return whether a process has certainly exited, which shows only in its own PID namespace."""
    if not namespace or hostname != socket.gethostname() or namespace != pid_namespace():
        return False
    try:
        os.kill(int(pid or ""), 0)  # sends no signal
    except (OSError, ValueError, OverflowError) as error:
        return isinstance(error, ProcessLookupError)
    return False
