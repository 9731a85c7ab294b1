"""Tests of reading the stack of a pool process. See also `tests/end_to_end/tasks`."""

import subprocess
import sys

import pytest

PROGRAM = """
import ctypes, os, signal
from kombu_transport.runtime import shared_memory
from kombu_transport.worker.monitoring import stacks

def hold_gil():
    ctypes.PyDLL(None).write(writer, b".", 1)
    ctypes.PyDLL(None).pause()

vars(os).pop("memfd_create", None)
shared_memory.create()
area, (reader, writer) = shared_memory.current.stacks, os.pipe()
if not (pid := os.fork()):
    signal.alarm(60)
    stacks.serve_stacks(shared_memory.current)
    while not any(area):  # until its thread has registered
        stacks.pause(0.01)
    hold_gil()
try:
    os.read(reader, 1)
    stacks.ANSWER_S = 0
    print(stacks.stack_in_pool_process(shared_memory.current, pid).places[-1][2])
finally:
    os.kill(pid, signal.SIGKILL)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and real-time signals")
def test_stack_is_read_while_the_gil_is_held_even_if_python_lacks_memfd():
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], timeout=60) == b"hold_gil\n"
