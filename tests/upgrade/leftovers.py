"""Create data in every state in a cluster of an earlier version, and run until killed.

    python leftovers.py URL FOLDER

`leave.py` runs this script with the old version's client. After each step, the JSON file
`confirmed` in FOLDER records what the cluster has confirmed.
"""

import json
import sys
import threading
import time
from pathlib import Path
from typing import Any

from broker.client import Client, Content
from broker.protocol import encode_content, task_key

YEAR_2100_MS = 4_102_444_800_000
UNIQUE = {"dedup_id": "1", "dedup_ms": YEAR_2100_MS}
TASK = "11111111-2222-3333-4444-555555555555"
MOVED = 30
SETTLED = 40
PAUSE_S = 0.01
SLOWLY_S = 2.0
"""Delay between consumed messages, so that most are still queued at the end."""


class Confirmed:
    """A file of confirmed progress, which tests read after this process has been killed."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        self._facts: dict[str, int] = {}

    def note(self, name: str, value: int) -> None:
        """Record a value, replacing the file atomically so that a kill cannot corrupt it."""
        with self._lock:
            self._facts[name] = value
            new = self._folder / "confirmed.new"
            new.write_text(json.dumps(self._facts))
            new.rename(self._folder / "confirmed")


def fill(client: Client, confirmed: Confirmed) -> list[Any]:
    """Create the static data; return the objects that must stay alive until the kill."""
    _declare(client)
    for number in range(3):
        client.publish(b"%d" % number, "events", "order.new")
        client.publish(b"%d" % number, "", "urgent", priority=number)
        client.publish(b"%d" % number, "", "limited")
        client.publish(b"%d" % number, "", "held")
    for number in range(MOVED):
        client.publish(b"%d" % number, "", "source")
    client.publish(b"first", "", "unique", options=UNIQUE)
    client.publish(b"gone", "", "exclusive")
    headers = {"id": TASK, "task": "app.later", "argsrepr": "(1,)", "kwargsrepr": "{}"}
    task = encode_content(Content({"correlation_id": TASK}, headers, b"[[1], {}, {}]"))
    when = {"not_before_ms": YEAR_2100_MS, "key": task_key(TASK)}
    client.publish(task, "", "later", options=when)
    _park(client)
    client.results.put("result", b"value")
    client.results.put("final", b"success", final=True)
    client.results.chord_start("chord", 2)
    client.results.chord_part("chord", "first", b"1")
    cache = client.cache("cache")
    cache.put("key", {"a": 1})
    cache.put("changed", "before")
    cache.put("changed", "after")
    cache.put("deleted", 1)
    cache.delete("deleted")
    confirmed.note("version", cache.look("key")[1])
    confirmed.note("released", _token_of_released(client))
    lock = client.lock("lock", ttl=5.0)
    confirmed.note("held", lock.acquire())
    channel = client.channel()
    return [lock, channel, *(channel.get("held") for _ in range(2))]


def _declare(client: Client) -> None:
    client.declare_exchange("events", "topic")
    for name in ("plain", "limited", "held", "source", "target", "unique", "later", "traffic"):
        client.declare_queue(name)
    client.declare_queue("urgent", arguments={"x-max-priority": 5})
    client.declare_queue("parked", arguments={"x-delivery-limit": 1})
    client.declare_queue("exclusive", exclusive=True)
    client.bind_queue("plain", "events", "order.#")
    client.set_policy("limit", "^limited$", {"max-length": 2})


def _park(client: Client) -> None:
    """Requeue a message until it exceeds its delivery limit and is parked."""
    client.publish(b"poison", "", "parked")
    channel = client.channel()
    while not client.browse("parked", "parked").messages:
        delivery = channel.get("parked")
        if delivery is not None:
            delivery.requeue()
        time.sleep(PAUSE_S)
    channel.close()


def _token_of_released(client: Client) -> int:
    lock = client.lock("free")
    token = lock.acquire()
    lock.release()
    return token


def publish(client: Client, confirmed: Confirmed) -> None:
    """Publish numbered messages and increment a counter until killed."""
    for number in range(1, sys.maxsize):
        client.publish(b"%d" % (number - 1), "", "traffic")
        confirmed.note("published", number)
        client.results.increment("counter")
        confirmed.note("counted", number)


def consume(client: Client, confirmed: Confirmed) -> None:
    """Consume and settle a known number of messages, then keep consuming slowly."""
    channel = client.channel()
    channel.set_prefetch(5)
    consumer = channel.consume("traffic")
    taken = 0
    while taken < SETTLED:
        taken += _take(client, confirmed)
    channel.cancel(consumer)
    while _take(client, confirmed) or client.browse("traffic", "checked_out").messages:
        pass
    confirmed.note("settled", int(client.browse("traffic", limit=1).messages[0].body))
    channel.consume("traffic")
    while True:
        _take(client, confirmed)
        time.sleep(SLOWLY_S)


def _take(client: Client, confirmed: Confirmed) -> bool:
    """Receive one message, record it before acknowledging, and return whether one came."""
    event = client.next_event(0.2)
    if event is None:
        return False
    confirmed.note("taken", int(event.payload) + 1)
    event.ack()
    return True


def move(client: Client) -> None:
    """Move messages back and forth between two shards until killed."""
    while True:
        for queue, other in (("source", "target"), ("target", "source")):
            ids = [message.id for message in client.browse(queue).messages]
            if ids:
                client.move_messages(queue, ids, "", other)


def main(url: str, place: str) -> None:
    confirmed = Confirmed(Path(place))
    client = Client(url, timeout=30.0, reconnect=30.0)
    kept = fill(client, confirmed)
    works = (
        threading.Thread(target=publish, args=(client, confirmed)),
        threading.Thread(target=consume, args=(client, confirmed)),
        threading.Thread(target=move, args=(client,)),
    )
    for work in works:
        work.start()
    for work in works:
        work.join()
    del kept


if __name__ == "__main__":
    main(*sys.argv[1:])
