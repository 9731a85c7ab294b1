"""Cache prices in the memory of two processes without ever reading a stale value.

    python examples/cache/prices.py

The office process changes a price while the shop process has a cached copy. Both then request the
same expensive discount, and only one of them computes it.
"""

import os
import time
from multiprocessing import Pipe, Process
from multiprocessing.connection import Connection

from raftmq import Client

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)
NAME = "example prices"
READS = 10_000


def discount() -> dict[str, object]:
    time.sleep(0.5)
    return {"percent": 10, "by": os.getpid()}


def shop(office: Connection) -> None:
    """Reply to each request from the office with the article's price."""
    with Client(URL, name="example shop") as client:
        prices = client.cache(NAME)
        for article in iter(office.recv, ""):
            office.send(prices.get(article))
        office.send(prices.get_or_compute("discount", discount, ttl=60.0))


def main() -> None:
    there, here = Pipe()
    process = Process(target=shop, args=(there,))
    process.start()
    with Client(URL, name="example office") as client:
        prices = client.cache(NAME)
        prices.flush()
        for price in (4.2, 4.5):
            prices.put("tea", price, ttl=3600.0)
            here.send("tea")
            print(f"the office set {price}, the shop read {here.recv()}")

        begun = time.perf_counter()
        for _ in range(READS):
            prices.get("tea")
        took = time.perf_counter() - begun
        print(f"{READS} reads took {took / READS * 1e6:.1f} microseconds each")

        here.send("")
        mine = prices.get_or_compute("discount", discount, ttl=60.0)
        print("computed once" if mine == here.recv() else "computed twice")

        @prices.memoize(ttl=60.0, key="article", name="label")
        def label(article: str, printer: object) -> str:
            print(f"creating a label for {article}")
            return f"{article}: {prices.get(article)}"

        print(label("tea", None))
        print(label("tea", None))  # served from the cache
        label.forget("tea", None)
        print(label("tea", None))
    process.join()


if __name__ == "__main__":
    main()
