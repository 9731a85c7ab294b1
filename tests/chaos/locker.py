"""A lock client process: `python -m tests.chaos.locker FILE` (`Orders` as JSON).

Each client runs in its own thread. It acquires a few locks in random order, reads the register,
pauses, writes the incremented value under its fencing token without checking the lock again, and
releases. At the end of the run it waits for its pending requests, and the process exits with code
0.
"""

import sys
import threading
import time
from pathlib import Path
from random import Random
from typing import NamedTuple

import msgspec

from broker.client import Client
from broker.client.locks.lock import Lock
from broker.errors import LockError, RaftMQError
from tests.chaos.log import now_ms, write_to
from tests.chaos.resource import RemoteRegister
from tests.chaos.stacks import run_threads

PERMITS = 3
OTHERS_S = 0.2


class Orders(msgspec.Struct, frozen=True):
    """The configuration of a locker process."""

    name: str
    url: str
    log: str
    register: str
    seed: int
    clients: int
    locks: list[tuple[str, str]]  #: (domain, name)
    semaphores: list[tuple[str, str]]
    ttl_s: float
    think_s: float
    end_ms: float  #: on the lease clock


class _Taken(NamedTuple):
    lock: Lock
    key: str


class _Driver:
    """The workload of one client, run in its own thread."""

    def __init__(self, orders: Orders, number: int) -> None:
        self._orders = orders
        self._random = Random(f"{orders.seed}/{orders.name}/{number}")
        self._register = RemoteRegister(orders.register)
        self.client = Client(orders.url, name=f"{orders.name}/{number}")
        self._taken: list[_Taken] = []

    def run(self) -> None:
        orders, random = self._orders, self._random
        while now_ms() < orders.end_ms:
            time.sleep(random.uniform(0, 2 * orders.think_s))
            try:
                self._some()
            except RaftMQError:
                pass  # the history records the outcome
            finally:
                self._release()
        self.client.close()

    def _some(self) -> None:
        orders, random = self._orders, self._random
        if random.random() < 0.15:
            domain, name = random.choice(orders.semaphores)
            semaphore = self.client.semaphore(name, PERMITS, ttl=orders.ttl_s, domain=domain)
            self._take(semaphore, domain, name)
            self._hold()
            return
        first = random.choice(orders.locks)
        beside = [each for each in orders.locks if each[0] == first[0] and each != first]
        chosen = [first]
        if random.random() < 0.25:
            chosen += random.sample(beside, min(len(beside), random.choice([1, 2])))
        for domain, name in chosen:
            self._take_one(domain, name)

    def _take_one(self, domain: str, name: str) -> None:
        random, ttl_s = self._random, self._orders.ttl_s
        mode = random.choice(["shared", "exclusive", "exclusive"])
        lock = self.client.lock(name, mode, ttl=ttl_s, domain=domain)
        self._take(lock, domain, name)
        self._hold()
        if random.random() < 0.1:
            again = self.client.lock(name, mode, ttl=ttl_s, domain=domain)
            self._take(again, domain, name)
        if mode == "shared" and random.random() < 0.2:
            lock.upgrade(random.choice([0.0, 1.0, 5.0]))
        if lock.mode == "exclusive":
            self._write(lock, domain, name)
            if random.random() < 0.1:
                lock.downgrade()

    def _take(self, lock: Lock, domain: str, name: str) -> None:
        lock.acquire(self._random.choice([None, None, None, 0.0, 1.0]))
        self._taken.append(_Taken(lock, f"{domain}/{name}"))

    def _hold(self) -> None:
        random = self._random
        time.sleep(random.choice([0.0, 0.02, 0.1, 0.5]) * random.random())

    def _write(self, lock: Lock, domain: str, name: str) -> None:
        key, token = f"{domain}/{name}", lock.token
        number = self._register.read(key, token)
        time.sleep(self._random.uniform(0, 0.02))
        self._register.write(key, token, number + 1)

    def _release(self) -> None:
        while self._taken:
            try:
                self._taken.pop().lock.release()
            except LockError:
                pass  # the lock was already lost
            except RaftMQError:
                time.sleep(OTHERS_S)


def main() -> None:
    orders = msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Orders)
    write_to(Path(orders.log))
    drivers = [_Driver(orders, number) for number in range(orders.clients)]
    threads = [threading.Thread(target=driver.run) for driver in drivers]
    run_threads(threads, [driver.client for driver in drivers])


if __name__ == "__main__":
    main()
