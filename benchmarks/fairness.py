"""Measures a light client's confirm latency while another client floods the same queue.

The flooding client sends frames of publishes as fast as the link accepts them. The light client
waits for each confirm. Both use the raw protocol, because the real client's window would prevent
flooding.
"""

import threading
import time
from dataclasses import dataclass

import zmq

from benchmarks.meter import Latencies
from broker import protocol
from tests.end_to_end.raw_client import RawClient
from tests.support.cluster import Cluster

QUEUE = "bench-fairness"
BODY = b"x" * 1024
PUBLISHES_PER_FRAME = 200
CALM_S = 0.02
"""Delay between the light client's publishes."""
FLOOD_BEFORE_S = 2.0
ANSWER_S = 60.0


@dataclass(frozen=True, slots=True)
class FloodResult:
    """Confirm latencies of the light client."""

    alone: Latencies
    beside: Latencies  #: during the flood
    flooded: int  #: messages that the flooding client sent


def fairness(cluster: Cluster, seconds: float) -> FloodResult:
    """Run both clients against the queue's leader, so that all backlog is on one node."""
    with RawClient(cluster.nodes[0].port) as first:
        first.open_session()
        first.ask(protocol.DeclareQueue(first.next_seq(), QUEUE))
    port = cluster.leader_of_queue(QUEUE).port
    with RawClient(port) as idle:
        idle.open_session(grace_ms=60_000)
        alone = _publish_calmly(idle, seconds)
        stop, sent = threading.Event(), [0]
        flood = threading.Thread(target=_flood, args=(port, stop, sent), daemon=True)
        flood.start()
        try:
            time.sleep(FLOOD_BEFORE_S)
            beside = _publish_calmly(idle, seconds)
        finally:
            stop.set()
            flood.join(ANSWER_S)
    return FloodResult(alone, beside, sent[0])


def _publish_calmly(client: RawClient, seconds: float) -> Latencies:
    latencies, ends = Latencies(), time.monotonic() + seconds
    while time.monotonic() < ends:
        began, seq = time.monotonic(), client.next_seq()
        publish = protocol.Publish(seq, "", QUEUE, False, 0, None, BODY)
        client.send_operations(publish, floor=seq)
        while not _confirms(client, publish):
            if time.monotonic() - began > ANSWER_S:
                raise TimeoutError(f"no confirm in {ANSWER_S:g} s")
        latencies.seconds.append(time.monotonic() - began)
        time.sleep(CALM_S)
    return latencies


def _confirms(client: RawClient, publish: protocol.Publish) -> bool:
    """Return whether the next frame confirms the publish, resending it after a resync."""
    for answer in client.answers():
        if isinstance(answer, protocol.Confirmed) and publish.seq in answer.seqs:
            return True
        if isinstance(answer, protocol.Resync):
            client.send_operations(publish, floor=publish.seq)
    return False


def _flood(port: int, stop: threading.Event, sent: list[int]) -> None:
    with RawClient(port) as client:
        client.open_session(grace_ms=60_000)
        while not stop.is_set():
            first = client.seq + 1
            client.seq += PUBLISHES_PER_FRAME
            publishes = [
                protocol.Publish(seq, "", QUEUE, False, 0, None, BODY)
                for seq in range(first, first + PUBLISHES_PER_FRAME)
            ]
            try:
                client.send_operations(*publishes, floor=max(1, first - 100_000))
            except zmq.Again:
                client.seq = first - 1  # the node applied backpressure for several seconds
                continue
            sent[0] += PUBLISHES_PER_FRAME
            while client.answers(timeout_ms=0):
                pass
