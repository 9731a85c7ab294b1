"""Runs a module with a wall clock that the test can move: `shifted_clock.py FILE -m MODULE ...`.

FILE contains the clock's offset. Monotonic time is unchanged, so a shift causes no timeouts.
"""

import mmap
import os
import runpy
import struct
import sys
from pathlib import Path

_OFFSET_NS = struct.Struct("q")
FAULT = "TEST_FAULT"
"""The environment variable with code to run before the module."""


class ShiftedClock:
    def __init__(self, path: Path) -> None:
        self._path = path
        with path.open("a+b") as file:
            file.truncate(_OFFSET_NS.size)
            self._offset = memoryview(mmap.mmap(file.fileno(), 0)).cast(_OFFSET_NS.format)

    def shift(self, seconds: float) -> None:
        self._offset[0] += int(seconds * 1e9)

    def wrap(self, command: list[str]) -> list[str]:
        """Return a command that runs `python -m ...` with this clock."""
        return [command[0], "-m", __name__, str(self._path), *command[1:]]

    def install(self) -> None:
        sys.modules["pytest"] = None  # time_machine would import it, which slows every command
        import time_machine

        del sys.modules["pytest"]
        real_ns = time_machine.escape_hatch.time.time_ns
        time_machine.travel(0).start().time_ns = lambda: real_ns() + self._offset[0]


if __name__ == "__main__":
    ShiftedClock(Path(sys.argv[1])).install()
    exec(os.environ.get(FAULT, ""), {})
    del sys.argv[:3]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
