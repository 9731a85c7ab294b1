"""Measures how long confirmed publishing stalls when a leader is killed or stopped gracefully.

Each shard has one active publisher. A round kills the leader of one shard, which may also lead
other shards and serve publishers, and records each shard's longest gap between confirms. The node
is restarted before the next round.
"""

import itertools
import statistics
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from kombu import Connection, Exchange, Producer, Queue

import kombu_transport  # noqa: F401  makes raftmq:// known to Kombu
from tests.support.cluster import Cluster, ClusterNode, eventually

STEADY = 10
"""Number of confirms that each publisher must receive before and after each kill."""
ROUND_S = 30.0
THINK_S = 0.01
"""Delay between a publisher's messages."""
BUCKETS_MS = (100, 150, 200, 250, 300, 400, 500, 750, 1000, 1500)


@dataclass(frozen=True, slots=True)
class Pause:
    """Longest time without a confirm after one kill or stop, by shard."""

    led: dict[int, float]  #: seconds, for the shards that the node led
    others: dict[int, float]  #: seconds, for the shards that other nodes led

    @property
    def slowest(self) -> float:
        """Longest pause among the shards that lost their leader."""
        return max(self.led.values())


@dataclass(slots=True)
class _Publisher:
    """Publisher that runs until stopped and records the time of each confirm."""

    url: str
    queue: Queue
    shard: int
    confirmed_at: list[float] = field(default_factory=list)
    error: BaseException | None = None

    def run(self, stop: threading.Event) -> None:
        try:
            with Connection(self.url) as connection:
                producer = Producer(connection.channel(), self.queue.exchange, self.queue.name)
                while not stop.is_set():
                    producer.publish({"n": len(self.confirmed_at)}, retry=True)
                    self.confirmed_at.append(time.monotonic())
                    stop.wait(THINK_S)
        except BaseException as error:
            self.error = error
            raise


@dataclass(slots=True)
class Load:
    """Running publishers, one for each shard that stores queues."""

    cluster: Cluster
    publishers: list[_Publisher]

    def wait_more(self, count: int) -> None:
        """Wait until each publisher has received `count` more confirms."""
        goals = [len(publisher.confirmed_at) + count for publisher in self.publishers]

        def reached() -> bool:
            for publisher in self.publishers:
                if publisher.error is not None:
                    raise RuntimeError("a publisher failed") from publisher.error
            pairs = zip(self.publishers, goals, strict=True)
            return all(len(publisher.confirmed_at) >= goal for publisher, goal in pairs)

        eventually(reached, ROUND_S, f"{count} more confirms of each publisher")

    def led_by(self, node: ClusterNode) -> set[int]:
        """Return the publishers' shards that `node` leads."""
        shards = self.cluster.status(node).shards
        return {s.shard for s in shards if s.role == "leader"} & self.shards

    @property
    def shards(self) -> set[int]:
        return {publisher.shard for publisher in self.publishers}

    def pause(self, led: set[int], began: float) -> Pause:
        """Return the longest pause of each publisher since `began`."""
        pauses = {p.shard: longest_pause(p.confirmed_at, began) for p in self.publishers}
        return Pause(
            {shard: pause for shard, pause in pauses.items() if shard in led},
            {shard: pause for shard, pause in pauses.items() if shard not in led},
        )


@contextmanager
def load(cluster: Cluster) -> Iterator[Load]:
    """Run a publisher on every shard except shard 0, which stores no queues."""
    queues = _queue_of_each_shard(cluster)
    publishers = [_Publisher(cluster.url, queue, shard) for shard, queue in queues.items()]
    stop = threading.Event()
    threads = [threading.Thread(target=p.run, args=(stop,), daemon=True) for p in publishers]
    for thread in threads:
        thread.start()
    try:
        yield Load(cluster, publishers)
    finally:
        stop.set()
        for thread in threads:
            thread.join(ROUND_S)


def _queue_of_each_shard(cluster: Cluster) -> dict[int, Queue]:
    queues: dict[int, Queue] = {}
    with Connection(cluster.url) as connection:
        for number in itertools.count():
            if len(queues) == cluster.shards - 1:
                return queues
            name = f"bench-failover-{number}"
            queue = Queue(name, Exchange(name, type="direct"), routing_key=name)
            queue(connection.default_channel).declare()
            queues.setdefault(cluster.queue(name).shard, queue)
    raise AssertionError("unreachable")


def failover(cluster: Cluster, rounds: int) -> list[Pause]:
    """Kill the leader of a different shard in each round, restarting it before the next."""
    with load(cluster) as at_work:
        turns = itertools.islice(itertools.cycle(sorted(at_work.shards)), rounds)
        return [_round(cluster, at_work, shard) for shard in turns]


def _round(cluster: Cluster, at_work: Load, shard: int) -> Pause:
    at_work.wait_more(STEADY)
    victim = cluster.leader_of(shard)
    led = at_work.led_by(victim) | {shard}
    killed_at = time.monotonic()
    cluster.kill(victim)
    at_work.wait_more(STEADY)
    pause = at_work.pause(led, killed_at)
    _bring_back(cluster, victim)
    return pause


def _bring_back(cluster: Cluster, node: ClusterNode) -> None:
    cluster.restart(node)
    cluster.wait_ready()
    eventually(
        lambda: min(_applied(cluster, node)) > -1000,
        ROUND_S,
        f"{node.id} to catch up with the others",
    )


def _applied(cluster: Cluster, node: ClusterNode) -> list[int]:
    """Return how many entries `node` is ahead of each replica; negative if it is behind."""
    own = {view.shard: view.applied for view in cluster.status(node).shards}
    return [
        own[view.shard] - view.applied
        for other in cluster.nodes
        for view in cluster.status(other).shards
    ]


def rolling(cluster: Cluster) -> list[Pause]:
    """Gracefully restart each node in sequence and return the resulting pauses."""
    pauses = []
    with load(cluster) as at_work:
        for node in cluster.nodes:
            at_work.wait_more(STEADY)
            led = at_work.led_by(node)
            began = time.monotonic()
            cluster.terminate(node)
            at_work.wait_more(STEADY)
            pauses.append(at_work.pause(led, began))
            _bring_back(cluster, node)
            at_work.wait_more(STEADY)
    return pauses


def longest_pause(confirmed_at: Sequence[float], began: float) -> float:
    """Return the longest gap between confirms after `began`.

    The first gap is not enough, because a confirm may already have been in transit at `began`.
    """
    after = [began, *(at for at in confirmed_at if at > began)]
    return max(later - earlier for earlier, later in itertools.pairwise(after))


def summary(seconds: Sequence[float]) -> str:
    """Format the median, p90 and maximum in ms."""
    ms = sorted(1000 * each for each in seconds)
    p90 = ms[min(len(ms) - 1, int(0.9 * len(ms)))]
    return f"median {statistics.median(ms):.0f} ms, p90 {p90:.0f} ms, worst {ms[-1]:.0f} ms"


def histogram(seconds: Sequence[float]) -> str:
    """Format a histogram with one line per bucket, up to the last nonempty one."""
    ms = [1000 * each for each in seconds]
    lines, low = [], 0
    for high in (*BUCKETS_MS, 1_000_000):
        count = sum(low <= each < high for each in ms)
        lines.append(
            f"  {low:>5} - {high if high < 1_000_000 else '':>5} ms {count:>4} {'#' * count}"
        )
        low = high
    while lines and not lines[-1].endswith("#"):
        lines.pop()
    return "\n".join(lines)
