"""Use a lock and its fencing token to protect a database row, even from a stale holder.

    python examples/locks/fenced.py

First, four threads take turns incrementing a counter. Then a holder loses its lock in the middle of
its work, as it would if its machine stalled. The lock reports the loss. Even if the holder ignores
that and writes anyway, the row rejects its stale token.
"""

import os
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor

from raftmq import Client, Lock
from raftmq.errors import LockLost

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)
NAME = "stock/17"
THREADS, TURNS = 4, 10


class Stock:
    """A database row that rejects a write whose fencing token is older than the last one used."""

    def __init__(self) -> None:
        self._rows = sqlite3.connect(":memory:", check_same_thread=False, isolation_level=None)
        self._rows.execute(
            "CREATE TABLE stock (id INTEGER PRIMARY KEY, count INTEGER, token INTEGER)"
        )
        self._rows.execute("INSERT INTO stock VALUES (17, 0, 0)")

    def count(self) -> int:
        return int(self._rows.execute("SELECT count FROM stock WHERE id = 17").fetchone()[0])

    def write(self, count: int, token: int) -> bool:
        """Update the count. Return False if a holder with a higher token has already written."""
        done = self._rows.execute(
            "UPDATE stock SET count = ?, token = ? WHERE id = 17 AND token <= ?",
            (count, token, token),
        )
        return done.rowcount == 1


def take_turns(lock: Lock, stock: Stock) -> None:
    for _ in range(TURNS):
        with lock:  # waits indefinitely; the lease is renewed in the background
            count = stock.count()
            assert stock.write(count + 1, lock.check())


def main() -> None:
    stock = Stock()
    with Client(URL, name="example") as client:
        lock = client.lock(NAME, note="stock count")  # shared by all threads
        with ThreadPoolExecutor(THREADS) as pool:
            for turn in [pool.submit(take_turns, lock, stock) for _ in range(THREADS)]:
                turn.result()
        print(f"{THREADS} threads counted to {stock.count()}")

        told = threading.Event()
        late = client.lock(NAME, on_lost=lambda lock, reason: told.set())
        old = late.acquire()
        client.locks.break_(NAME)  # simulate an expired lease
        with client.lock(NAME, owner=1) as after:
            assert stock.write(100, after.check())
        told.wait(10)
        try:
            late.check()
        except LockLost as error:
            print(f"lock lost: {error}")
        print("stale token rejected" if not stock.write(0, old) else "stale token accepted")
        try:
            late.release()
        except LockLost:
            pass  # expected, because the lock was lost


if __name__ == "__main__":
    main()
