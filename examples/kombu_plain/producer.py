"""Publish JSON messages with Kombu to a topic exchange and a durable queue.

python examples/kombu_plain/producer.py 10
"""

import os
import sys

from kombu import Connection, Exchange, Queue

import raftmq

raftmq.register()  # adds raftmq:// to Kombu; Celery does this automatically

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)
ORDERS = Queue("orders", Exchange("shop", type="topic", durable=True), routing_key="order.#")


def main(count: int) -> None:
    with Connection(URL) as connection, connection.Producer(serializer="json") as producer:
        for number in range(count):
            # Returns once a majority of the nodes have the message on disk, or raises an error.
            producer.publish(
                {"order": number},
                exchange=ORDERS.exchange,
                routing_key="order.new",
                declare=[ORDERS],
            )
    print(f"published {count} orders")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 10)
