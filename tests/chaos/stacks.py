"""Diagnoses a hung process: its state, thread stacks and pending calls."""

import faulthandler
import signal
import sys
import traceback
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING

from broker.client import Client
from broker.client.locks.requests import LockRequests
from tests.support.cluster import ClusterError, eventually

if TYPE_CHECKING:
    from tests.chaos.processes import AnyProcess

SIGNAL = signal.SIGUSR1
LAST_RESORT = signal.SIGUSR2
"""Dumps the stacks without running Python code, for a main thread that hangs in C.

It reads the frames of running threads without the GIL, which can crash the process.
"""
ANSWER_S = 5.0
LOOK_S = 0.2
"""Polling interval. A signal delivered to another thread does not wake the main thread."""
LAST_LINE = "end of the clients"
LINES_MAX = 400


def run_threads(threads: list[Thread], clients: list[Client]) -> None:
    """Run the threads to completion, printing stacks and client state on each `SIGNAL`."""

    def dump_state(*_: object) -> None:
        lines = [line for client in clients for line in _lines_of(client)]
        print(*_stacks(), *lines, LAST_LINE, sep="\n", file=sys.stderr, flush=True)

    signal.signal(SIGNAL, dump_state)
    faulthandler.register(LAST_RESORT)
    for thread in threads:
        thread.start()
    for thread in threads:
        while thread.is_alive():
            thread.join(LOOK_S)


def _stacks() -> list[str]:
    lines = []
    for thread, frame in sys._current_frames().items():
        lines.append(f"Thread {thread:#x} (most recent call first):")
        lines += [
            f'  File "{each.f_code.co_filename}", line {line} in {each.f_code.co_name}'
            for each, line in traceback.walk_stack(frame)
        ]
    return lines


def _lines_of(client: Client) -> list[str]:
    lines = [f"client {client.name}: session {client.session} at node {client.node}"]
    if not client.is_open:
        return [*lines, f"  not open: {client.error}"]
    io = client.io_thread()
    if not io.core.in_service:
        lines.append(f"  no link: {io.unavailable_reason}")
    lines += [f"  unanswered: {operation}" for operation in io.core.sender.operations()]
    lines += [
        f"  {type(call).__name__} of {call.key}: {call.stage.value}"
        for call in io.part(LockRequests).calls()
    ]
    return lines


def dump_process(process: AnyProcess, output: Path) -> list[str]:
    """Signal and resume a process. Return its state and the tail of its output."""
    lines = [f"process {process.pid}, state {_state(process.pid)}"]
    process.send_signal(SIGNAL)
    process.send_signal(signal.SIGCONT)

    def read_log() -> list[str]:
        return output.read_text(errors="replace").splitlines()

    def has_printed(text: str) -> bool:
        with suppress(ClusterError):
            eventually(
                lambda: any(text in line for line in read_log()) or process.poll() is not None,
                ANSWER_S,
                "stacks",
            )
            return True
        return False

    if not has_printed(LAST_LINE):
        process.send_signal(LAST_RESORT)
        has_printed("Current thread")
    return [*lines, *read_log()[-LINES_MAX:]]


def _state(pid: int) -> str:
    """Return the kernel's name for the state of a process, such as "T (stopped)"."""
    with suppress(OSError):
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("State:"):
                return line.removeprefix("State:").strip()
    return "unknown"
