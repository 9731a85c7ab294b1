"""Variant of `raftmq node` that appends each slow loop iteration to the file `turns`.

It measures the CPU time of the loop's thread, so disk waits and other programs do not count.
"""

import time
from collections.abc import Callable

from broker.cli import main
from broker.server.node import Node

NOTED_MS = 4.0


def timed(turn: Callable[[Node], None]) -> Callable[[Node], None]:
    def run(node: Node) -> None:
        began = time.thread_time()
        turn(node)
        if (taken_ms := 1000 * (time.thread_time() - began)) >= NOTED_MS:
            with open("turns", "a") as file:
                print(time.time(), round(taken_ms, 1), file=file)

    return run


if __name__ == "__main__":
    Node._run_iteration, Node._tick = timed(Node._run_iteration), timed(Node._tick)
    main()
