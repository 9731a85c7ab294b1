"""A client workload for any version, covering messages, tasks, locks and the cache.

    python traffic.py URL OWN OTHER STOP PAUSE

OWN is the name of this client and OTHER is that of its counterpart. The client consumes the
counterpart's messages, runs its tasks, reads its cache key, and tries to acquire its lock, which
must fail. It repeats each action every PAUSE seconds until the file STOP exists, then prints its
observations as JSON.
"""

import json
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from celery import Celery

import broker
import kombu_transport
from broker.client import Client
from broker.errors import LockTimeout

PATIENCE_S = 60.0
START_S = 240.0
"""Startup timeout, which allows for slow imports on a busy machine."""
WORK_S = 800.0
LOOK_S = 0.05
END = b"end"
QUEUE = "from-{}"
LOCK = "held-by-{}"
CACHE, KEY = "cache", "of-{}"
COUNTER = "counter"
TASKS = "tasks-for-{}"
OPTIONS = {"session_grace": 30.0, "reconnect_timeout": PATIENCE_S, "request_timeout": PATIENCE_S}


class Traffic:
    """The workload: one thread per activity, all sharing one client."""

    def __init__(
        self, client: Client, url: str, own: str, other: str, stop: Path, pause_s: float
    ) -> None:
        self._client, self._own, self._other = client, own, other
        self._stop, self._pause_s = stop, pause_s
        self._app = Celery(own, broker=url, backend=url)
        self._app.conf.update(
            broker_connection_timeout=PATIENCE_S,
            broker_transport_options=OPTIONS,
            result_backend_transport_options={**OPTIONS, "connect_timeout": PATIENCE_S},
        )
        self.code = [broker.__file__, kombu_transport.__file__]
        self.confirmed: list[float] = []  #: time at which each publish was confirmed
        self.consumed: list[int] = []
        self.counted = 0
        self.answered: list[int] = []  #: the counterpart's results for tasks 0, 1, 2, ...
        self.worked: list[int] = []
        self.writes: list[tuple[float, float, int]] = []  #: (start, end, value)
        self.reads: list[tuple[str, float, float, int]] = []  #: (key owner, start, end, value)
        self.faults: list[str] = []

    def run(self) -> None:
        """Run all activities and wait for them to finish."""
        works = (
            *(self._publish, self._consume, self._ask, self._work),
            *(self._count, self._hold, self._write, self._read),
        )
        self.meet("ready", START_S)
        threads = [threading.Thread(target=self._guarded, args=(work,)) for work in works]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    def _guarded(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:  # noqa: BLE001 - the test shows it
            self.faults.append(f"{work.__name__}: {error!r}")

    def _goes_on(self, *, needs_more: bool = False) -> bool:
        """Pause, then return whether to continue; `needs_more` overrides a stop request."""
        time.sleep(self._pause_s)
        return needs_more or not self._stop.exists()

    def _publish(self) -> None:
        queue = QUEUE.format(self._own)
        while self._goes_on(needs_more=len(self.confirmed) <= 10):
            self._client.publish(b"%d" % len(self.confirmed), "", queue)
            self.confirmed.append(time.monotonic())
        self._client.publish(END, "", queue)

    def _consume(self) -> None:
        channel = self._client.channel()
        channel.set_prefetch(20)
        channel.consume(QUEUE.format(self._other))
        while (event := self._client.next_event(PATIENCE_S)) is not None:
            event.ack()
            if event.payload == END:
                break
            self.consumed.append(int(event.payload))
        else:
            self.faults.append(f"no end marker after {len(self.consumed)} messages")
        channel.close()

    def _ask(self) -> None:
        """Send Celery tasks to the counterpart one at a time, and collect their results."""
        queue = TASKS.format(self._other)
        try:
            while self._goes_on(needs_more=len(self.answered) <= 3):
                result = self._app.send_task("double", (len(self.answered),), queue=queue)
                self.answered.append(result.get(timeout=PATIENCE_S))
        finally:
            self._app.send_task("end", queue=queue)

    def _work(self) -> None:
        """Run the counterpart's tasks in this thread, as a worker would."""
        ended = threading.Event()

        def run(body: Any, message: Any) -> None:
            if message.headers["task"] == "end":
                ended.set()
            else:
                ((number,), _, _) = body
                self.worked.append(number)
                self._app.backend.mark_as_done(message.headers["id"], 2 * number)
            message.ack()

        queue = self._app.amqp.queues[TASKS.format(self._own)]
        deadline = time.monotonic() + WORK_S
        with (
            self._app.connection_for_read() as connection,
            connection.Consumer([queue], callbacks=[run]),
        ):
            while not ended.is_set():
                assert time.monotonic() < deadline, "timed out waiting for the end task"
                with suppress(TimeoutError):
                    connection.drain_events(timeout=1)

    def _count(self) -> None:
        while self._goes_on():
            self._client.results.increment(COUNTER)
            self.counted += 1

    def meet(self, where: str, patience_s: float = PATIENCE_S) -> None:
        """Wait until the counterpart reaches the barrier named `where`."""
        self._stop.with_name(f"{where}-{self._own}").touch()
        others = self._stop.with_name(f"{where}-{self._other}")
        deadline = time.monotonic() + patience_s
        while not others.exists():
            assert time.monotonic() < deadline, f"timed out waiting for {others.name}"
            time.sleep(LOOK_S)

    def _hold(self) -> None:
        """Hold this client's lock throughout, and keep trying to acquire the counterpart's."""
        lock = self._client.lock(LOCK.format(self._own), ttl=PATIENCE_S)
        token = lock.acquire()
        self.meet("holds")
        while self._goes_on():
            if lock.check() != token:
                self.faults.append("the token of a lock changed while it was held")
            try:
                self._client.lock(LOCK.format(self._other)).acquire(wait=0)
            except LockTimeout:
                continue
            self.faults.append("a lock was granted while another client held it")
            break
        self.meet("tried")
        lock.release()

    def _write(self) -> None:
        cache = self._client.cache(CACHE)
        while self._goes_on():
            begin = time.monotonic()
            cache.put(KEY.format(self._own), len(self.writes) + 1)
            self.writes.append((begin, time.monotonic(), len(self.writes) + 1))

    def _read(self) -> None:
        cache = self._client.cache(CACHE)
        while self._goes_on():
            for whose in (self._own, self._other):
                begin = time.monotonic()
                value = cache.get(KEY.format(whose), 0)
                self.reads.append((whose, begin, time.monotonic(), value))


def main(url: str, own: str, other: str, stop: str, pause: str) -> None:
    patience = {"timeout": PATIENCE_S, "connect_timeout": PATIENCE_S, "reconnect": PATIENCE_S}
    with Client(url, **patience, grace=30.0, name=own) as client:
        traffic = Traffic(client, url, own, other, Path(stop), float(pause))
        traffic.run()
    seen = {name: value for name, value in vars(traffic).items() if name[0] != "_"}
    print(json.dumps(seen))


if __name__ == "__main__":
    main(*sys.argv[1:])
