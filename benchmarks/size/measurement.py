"""Measures the node while it is filled, while it serves an operation, and while it restarts."""

import statistics
import time
from contextlib import suppress
from dataclasses import dataclass

from benchmarks.depth import memory
from benchmarks.size import contents
from benchmarks.size.contents import WAIT_S, Size
from benchmarks.size.operations import Operation
from benchmarks.size.system import System
from benchmarks.size.watched_node import PERIOD_S

CALLS_MIN, CALLS_MAX = 3, 200
BUDGET_S = 0.5
"""Time after which an operation is not repeated beyond `CALLS_MIN`."""
CACHED_FROM_S, CACHED_FOR_S = 0.005, 1.0
"""The node reuses a status that cost more than the first for up to the second."""


@dataclass(frozen=True, slots=True)
class Cost:
    """The cost of an operation to the node, in milliseconds of CPU time."""

    cpu_ms: float  #: median of the calls, without the node's idle usage
    loop_ms: float  #: longest loop iteration
    stall_ms: float  #: the same, including other threads
    error: str = ""


def warm_up(system: System, operations: list[Operation]) -> None:
    """Run each operation once, because the first call imports modules and opens connections."""
    for operation in operations:
        with suppress(Exception), operation.prepare(system) as call:  # `measure` reports errors
            call()


def measure(system: System, operation: Operation) -> Cost:
    """Repeat an operation, and return its cost or its error."""
    costs: list[float] = []
    longest, error, end = [(0.0, 0.0)], "", time.monotonic() + BUDGET_S
    try:
        while len(costs) < CALLS_MIN or (len(costs) < CALLS_MAX and time.monotonic() < end):
            with operation.prepare(system) as call:
                time.sleep(2 * PERIOD_S)  # the preparation's last loop iteration must not count
                since, before = time.time(), system.cpu_s()
                call()
                costs.append(system.cpu_s() - before - system.idle_cores * (time.time() - since))
                longest.append(system.longest_ms(since))
            if operation.is_cached and costs[-1] > CACHED_FROM_S:
                time.sleep(CACHED_FOR_S)
    except Exception as fault:  # noqa: BLE001 - every error is reported
        error = repr(fault)[:300]
    loop_ms, stall_ms = map(max, zip(*longest, strict=True))
    return Cost(1000 * statistics.median(costs or [0.0]), loop_ms, stall_ms, error)


def grow(system: System, size: Size) -> float:
    """Fill the node up to `size`, print what that cost, and return its memory usage in MiB."""
    old, address, since = system.size, system.node.address, time.time()
    contents.add_other_data(address, old, size)
    before = system.cpu_s()
    contents.send_all(address, contents.waiting_tasks(old, size))
    used_s, filled_s = system.cpu_s() - before, time.time() - since
    system.size = size
    system.settle()
    loop_ms, _ = system.longest_ms(since)
    history, used_mb = system.client.tasks.size(), memory([system.node]).anonymous
    print(f"filled in {filled_s:.0f} s; longest loop iteration {loop_ms:.0f} ms")
    if added := size.waiting - old.waiting:
        print(f"publish: {1e6 * used_s / added:.1f} us of node CPU for each of {added:,} tasks")
    print(
        f"history: {history.tasks:,} runs, {history.bytes / history.bytes_max:.0%} of its limit\n"
        f"idle: {system.idle_cores:.1%} of a core, {used_mb:.1f} MiB",
        flush=True,
    )
    return used_mb


def restart(system: System) -> float:
    """Kill and start the node, print the time until it is ready, and return its memory in MiB."""
    system.cluster.kill(system.node)
    began = time.monotonic()
    system.cluster.restart(system.node)
    system.cluster.wait_ready(WAIT_S)
    ready_s, used_s = time.monotonic() - began, system.cpu_s()
    system.settle()
    used_mb = memory([system.node]).anonymous
    print(
        f"restart: ready in {ready_s:.2f} s, {used_s:.2f} s of CPU, {used_mb:.1f} MiB", flush=True
    )
    return used_mb
