"""Variant of `raftmq node` that records how long its event loop is unavailable.

`timed_node.py` times the engine only. Here a timer measures the CPU time since its previous run,
which includes HTTP handlers and every other callback, and overstates an iteration by at most
`PERIOD_S`. Intervals of `NOTED_MS` or more are appended to two files:

    turns    CPU time of the loop's thread
    stalls   CPU time of all threads, because one that keeps the GIL also blocks the loop

This file is run as a script, and imports nothing from `tests`, so that it works with any release.
"""

import asyncio
import time

from broker.cli import main
from broker.server.node import Node

PERIOD_S = 0.004
NOTED_MS = 8.0
CLOCKS = {"turns": time.thread_time, "stalls": time.process_time}


def _watch(loop: asyncio.AbstractEventLoop, before: dict[str, float]) -> None:
    now = {name: clock() for name, clock in CLOCKS.items()}
    for name, began in before.items():
        if (taken_ms := 1000 * (now[name] - began)) >= NOTED_MS:
            with open(name, "a") as file:
                print(time.time(), round(taken_ms, 1), file=file)
    loop.call_later(PERIOD_S, _watch, loop, now)


if __name__ == "__main__":
    run = Node.run

    async def run_watched(node: Node) -> int:
        _watch(asyncio.get_running_loop(), {})
        return await run(node)

    Node.run = run_watched
    main()
