"""Tests that only a few of a process's many I/O threads run at a time."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from broker.client import Client
from broker.client.session import io_thread
from broker.client.session.thread_gate import (
    RUNNING_THREADS_MAX,
    UNGATED_THREADS_MAX,
    GateTicket,
    ThreadGate,
)
from tests.broker.client.loopback import Loopback
from tests.support.cluster import eventually

WAIT_S = 20.0


@contextmanager
def places(line: ThreadGate, count: int) -> Iterator[list[GateTicket]]:
    with ExitStack() as stack:
        made = [GateTicket(line) for _ in range(count)]
        for place in made:
            stack.enter_context(place)
        yield made


def test_threads_never_wait_at_gate_when_there_are_few_of_them() -> None:
    line = ThreadGate()
    with places(line, UNGATED_THREADS_MAX) as few:
        for place in few:
            place.begin_turn()
        assert not line.running


def test_waiting_threads_run_in_fifo_order() -> None:
    line = ThreadGate(stuck_s=WAIT_S)
    with places(line, UNGATED_THREADS_MAX + 1) as many:
        for place in many[:RUNNING_THREADS_MAX]:
            place.begin_turn()
        threads = [
            threading.Thread(target=place.begin_turn) for place in many[RUNNING_THREADS_MAX:][:4]
        ]
        for count, thread in enumerate(threads, 1):
            thread.start()
            eventually(lambda: len(line.waiting) == count, WAIT_S, "a waiter")  # noqa: B023
        for number, thread in enumerate(threads):
            assert line.running == set(many[number:][:RUNNING_THREADS_MAX])
            many[number].end_turn()
            thread.join(WAIT_S)
    assert not (line.running or line.waiting or line.places)


def test_hung_threads_do_not_block_others() -> None:
    line = ThreadGate(stuck_s=WAIT_S)
    with places(line, UNGATED_THREADS_MAX + 1) as many:
        for place in many[:RUNNING_THREADS_MAX]:
            place.begin_turn()
        line._stuck_s = 0.01  # set late so that the threads above are not considered hung
        thread = threading.Thread(target=many[-1].begin_turn, daemon=True)
        thread.start()
        thread.join(WAIT_S)
        assert line.running == {many[-1]}


def test_io_threads_run_one_at_a_time_while_many_clients_are_open() -> None:
    line = io_thread._line
    with Loopback() as node, ExitStack() as stack:
        clients = [stack.enter_context(Client(node.url)) for _ in range(UNGATED_THREADS_MAX + 4)]
        threads = [client.io_thread() for client in clients]
        had_turn: list[bool] = []
        for io in threads:
            io.submit(lambda place: had_turn.append(place in line.running), io._place)
        eventually(lambda: len(had_turn) == len(threads), WAIT_S, "each has had a turn")
        assert (
            sum(had_turn) >= len(threads) - RUNNING_THREADS_MAX
        )  # load can be mistaken for a hang
        eventually(lambda: not line.running, WAIT_S, "threads that sleep have no turn")
    eventually(lambda: line.places.isdisjoint(io._place for io in threads), WAIT_S, "all have left")
