"""Benchmark workloads that use only Kombu's public API, with 1 KiB JSON bodies and durable queues.

Each workload takes a `Target`, uses its own queue, stops at a message count or a time limit,
whichever comes first, and returns a `Sample`. All threads and processes connect before timing
starts.
"""

import contextlib
import itertools
import multiprocessing
import os
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection as Pipe
from typing import Any

from kombu import Connection, Consumer, Exchange, Producer, Queue

import kombu_transport  # noqa: F401  makes raftmq:// known to Kombu
from benchmarks.meter import Latencies, Meter, Sample, sample

BODY_BYTES = 1024
PREFETCH = 100
BATCH = 100
DRAIN_S = 0.2
READY_S = 30.0
SETTLE_S = 60.0
"""Time allowed for outstanding confirms or deliveries after a workload's last publish."""

_queue_numbers = itertools.count(1)
_spawn = multiprocessing.get_context("spawn")


@dataclass(frozen=True, slots=True)
class Target:
    """Broker under test: its URL, its process IDs and the limits for each workload."""

    url: str
    pids: list[int]
    seconds: float
    messages: int
    warm_s: float = 0.0  #: untimed warm-up for clients that wait for each response

    def warm_up(self, call: Callable[[], object]) -> None:
        """Repeat `call` for `warm_s` seconds, and at least once.

        This lets a RaftMQ client move to its leader, where a quorum queue's client already starts.
        """
        ends = time.monotonic() + self.warm_s
        call()
        while time.monotonic() < ends:
            call()

    def connect(self, *, confirm: bool = True) -> Connection:
        return Connection(self.url, transport_options={"confirm_publish": confirm})

    def queue(self, name: str) -> Queue:
        """Return a durable queue, which is replicated if the broker supports it."""
        arguments = {"x-queue-type": "quorum"} if self.url.startswith("amqp") else None
        exchange = Exchange(name, type="direct")
        return Queue(name, exchange, routing_key=name, queue_arguments=arguments)

    @property
    def deadline(self) -> float:
        return time.monotonic() + self.seconds


def body(**fields: Any) -> dict[str, Any]:
    """Return a message body of about `BODY_BYTES` when encoded as JSON."""
    return {**fields, "padding": "x" * (BODY_BYTES - 40)}


@contextlib.contextmanager
def new_queues(target: Target, count: int) -> Iterator[list[Queue]]:
    """Declare `count` queues, each with an exchange of the same name, and delete them on exit."""
    names = [f"bench-{os.getpid()}-{next(_queue_numbers)}" for _ in range(count)]
    queues = [target.queue(name) for name in names]
    with target.connect() as connection:
        for queue in queues:
            queue(connection.default_channel).declare()
    try:
        yield queues
    finally:
        # Use one connection, so that a failed broker causes only one timeout.
        with target.connect() as connection:
            for queue in queues:
                queue(connection.default_channel).delete()
                queue.exchange(connection.default_channel).delete()


@contextlib.contextmanager
def new_queue(target: Target) -> Iterator[Queue]:
    """Declare one temporary queue."""
    with new_queues(target, 1) as (queue,):
        yield queue


# --- publishing ----------------------------------------------------------------------------------


def publish_one_thread(target: Target) -> Sample:
    return publish_threads(target, "confirmed publish, 1 thread", threads=1)


def publish_eight_threads(target: Target) -> Sample:
    return publish_threads(target, "confirmed publish, 8 threads", threads=8)


def publish_threads(target: Target, workload: str, *, threads: int) -> Sample:
    """Publish from several threads with separate connections, waiting for each confirm."""
    latencies: list[list[float]] = [[] for _ in range(threads)]
    failed: list[BaseException] = []
    ready = threading.Barrier(threads + 1)
    done = threading.Barrier(threads + 1)

    def work(mine: list[float]) -> None:
        try:
            with target.connect() as connection:
                producer = Producer(connection.channel(), queue.exchange, queue.name)
                target.warm_up(lambda: producer.publish(body(n=0)))
                ready.wait(READY_S)
                _publish_loop(target, producer, mine, target.messages // threads)
                done.wait(target.seconds + SETTLE_S)
        except BaseException as error:
            failed.append(error)
            ready.abort()
            done.abort()
            raise

    with new_queue(target) as queue:
        workers = [threading.Thread(target=work, args=(mine,), daemon=True) for mine in latencies]
        for worker in workers:
            worker.start()
        try:
            ready.wait(READY_S)
            with Meter(target.pids) as meter:
                done.wait(target.seconds + SETTLE_S)
        except threading.BrokenBarrierError as error:
            raise RuntimeError(f"{workload}: {failed or 'too slow'}") from error
        for worker in workers:
            worker.join(READY_S)
    flat = Latencies(list(itertools.chain(*latencies)))
    return sample(workload, len(flat.seconds), meter, flat)


def _publish_loop(
    target: Target, producer: Producer, latencies: list[float], messages: int
) -> None:
    deadline, now, publish, message = target.deadline, time.monotonic(), producer.publish, body(n=1)
    for _ in range(messages):
        publish(message)
        before, now = now, time.monotonic()
        latencies.append(now - before)
        if now > deadline:
            break


def publish_batches(target: Target) -> Sample:
    """Publish with `Producer.batch`, confirming 100 messages at a time."""
    latencies = Latencies()
    with new_queue(target) as queue, target.connect() as connection:
        producer = Producer(connection.channel(), queue.exchange, queue.name)
        producer.publish(body(n=0))
        message, deadline = body(n=1), target.deadline
        with Meter(target.pids) as meter:
            for _ in range(max(1, 4 * target.messages // BATCH)):
                began = time.monotonic()
                with producer.batch(max_size=BATCH):
                    for _ in range(BATCH):
                        producer.publish(message)
                latencies.seconds.append(time.monotonic() - began)
                if time.monotonic() > deadline:
                    break
    return sample("publish in batches of 100", len(latencies.seconds) * BATCH, meter, latencies)


def publish_pipelined(target: Target) -> Sample:
    """Publish without waiting for confirms, and stop timing once all have arrived."""
    latencies = Latencies()
    with new_queue(target) as queue, target.connect(confirm=False) as connection:
        channel = connection.channel()
        producer = Producer(channel, queue.exchange, queue.name)
        producer.publish(body(n=0))
        flush = getattr(channel, "flush", None)
        if flush is not None:
            flush(timeout=SETTLE_S)
        with Meter(target.pids) as meter:
            _publish_loop(target, producer, latencies.seconds, 8 * target.messages)
            if flush is not None:
                flush(timeout=SETTLE_S)
    return sample("publish without waiting", len(latencies.seconds), meter, latencies)


# --- declaring -----------------------------------------------------------------------------------


def declare(target: Target) -> Sample:
    """Declare new queues, each with an exchange and a binding."""
    latencies = Latencies()
    with target.connect() as connection:
        channel = connection.channel()
        queues = [target.queue(f"declared-{os.getpid()}-{n}") for n in range(target.messages)]
        deadline = target.deadline
        with Meter(target.pids) as meter:
            for queue in queues:
                began = time.monotonic()
                queue(channel).declare()
                latencies.seconds.append(time.monotonic() - began)
                if time.monotonic() > deadline:
                    break
        for queue in queues[: len(latencies.seconds)]:
            queue(channel).delete()
            queue.exchange(channel).delete()
    return sample("declare queue, exchange, binding", len(latencies.seconds), meter, latencies)


# --- consuming -----------------------------------------------------------------------------------


def fill(connection: Connection, queues: list[Queue], messages: int) -> None:
    """Distribute `messages` messages over the queues, with confirms if the transport has batches.

    Without confirms, RabbitMQ may lose the last messages if the connection closes soon after.
    """
    producer, message = Producer(connection.channel()), body(n=1)
    with producer.batch(max_size=BATCH):
        for _, queue in zip(range(messages), itertools.cycle(queues), strict=False):
            producer.publish(message, exchange=queue.exchange, routing_key=queue.name)


def consume(target: Target) -> Sample:
    """Drain a filled queue with a prefetch of 100, decoding and acknowledging each message."""
    messages = 4 * target.messages
    with new_queue(target) as queue, target.connect(confirm=False) as connection:
        fill(connection, [queue], messages)
        with Meter(target.pids) as meter:
            taken = consume_loop(connection, [queue], lambda n: n >= messages, target.seconds)
    return sample("consume, prefetch 100, ack each", taken, meter, Latencies())


def consume_loop(
    connection: Connection,
    queues: list[Queue],
    enough: Callable[[int], bool],
    seconds: float,
    on_body: Callable[[dict[str, Any]], None] = lambda _: None,
) -> int:
    """Consume until `enough(count)` is true or `seconds` have passed, and return the count."""
    count = 0

    def on_message(content: dict[str, Any], message: Any) -> None:
        nonlocal count
        count += 1
        on_body(content)
        message.ack()

    channel, deadline = connection.channel(), time.monotonic() + seconds
    consumer = Consumer(
        channel, queues, callbacks=[on_message], auto_declare=False, prefetch_count=PREFETCH
    )
    consumer.consume()
    while not enough(count) and time.monotonic() < deadline:
        with contextlib.suppress(TimeoutError):
            connection.drain_events(timeout=DRAIN_S)
    # The consumer closes with its connection. Messages still in transit were not timed.
    return count


# --- producer and consumer in separate processes -------------------------------------------------


def one_to_one(target: Target) -> Sample:
    """Run a producer and a consumer in separate processes and measure the consumer's rate."""
    with new_queue(target) as queue:
        pipes, processes = [], []
        for work in (_producing, _consuming):
            ours, theirs = _spawn.Pipe()
            process = _spawn.Process(target=work, args=(theirs, target, queue.name), daemon=True)
            process.start()
            pipes.append(ours)
            processes.append(process)
        try:
            for pipe in pipes:
                _receive(pipe)
            with Meter(target.pids) as meter:
                for pipe in pipes:
                    pipe.send("go")
                (sent, sender_cpu_s), (latencies, receiver_cpu_s) = map(_receive, pipes)
                meter.more_client_cpu_s = sender_cpu_s + receiver_cpu_s
        finally:
            for pipe in pipes:
                pipe.close()
            for process in processes:
                process.join(10)
                if process.is_alive():
                    process.kill()
    assert len(latencies) <= sent, f"{len(latencies)} messages received, {sent} sent"
    seen = sample("1 producer to 1 consumer", len(latencies), meter, Latencies(latencies))
    return replace(seen, sent=sent)


def _receive(pipe: Pipe) -> Any:
    if not pipe.poll(READY_S + SETTLE_S):
        raise TimeoutError("a process of the workload is stuck")
    return pipe.recv()


def _producing(pipe: Pipe, target: Target, name: str) -> None:
    queue = target.queue(name)
    with target.connect(confirm=False) as connection:
        channel = connection.channel()
        producer = Producer(channel, queue.exchange, queue.name)
        pipe.send("ready")
        pipe.recv()
        cpu, deadline, sent = time.process_time(), target.deadline, 0
        while time.monotonic() < deadline and sent < 20 * target.messages:
            producer.publish(body(at=time.monotonic()))
            sent += 1
        pipe.send((sent, time.process_time() - cpu))
        _wait_closed(pipe)


def _consuming(pipe: Pipe, target: Target, name: str) -> None:
    latencies: list[float] = []

    def on_body(content: dict[str, Any]) -> None:
        latencies.append(time.monotonic() - content["at"])

    with target.connect() as connection:
        connection.connect()
        pipe.send("ready")
        pipe.recv()
        cpu = time.process_time()
        consume_loop(connection, [target.queue(name)], lambda n: False, target.seconds, on_body)
        pipe.send((list(latencies), time.process_time() - cpu))
        _wait_closed(pipe)


def _wait_closed(pipe: Pipe) -> None:
    """Stay alive until the parent has measured, so that exit CPU time is not counted."""
    with contextlib.suppress(EOFError):
        if pipe.poll(SETTLE_S):
            pipe.recv()


WORKLOADS: dict[str, Callable[[Target], Sample]] = {
    "publish1": publish_one_thread,
    "publish8": publish_eight_threads,
    "batch": publish_batches,
    "pipelined": publish_pipelined,
    "consume": consume,
    "both": one_to_one,
    "declare": declare,
}
"""Workloads by the names that `--only` accepts."""

IN_MEMORY = ("publish1", "consume")
"""Workloads that Kombu's in-memory transport supports: single process, no confirms."""
