"""Publish, consume and inspect queues with RaftMQ's native client, without Kombu.

    python examples/client_api/orders.py

`publish` returns once a majority of the nodes has the message on disk. Otherwise it raises an error
that indicates whether the message may have been stored. Deliveries belong to the session, not the
connection, so if a node fails, the client fails over and its unacknowledged messages are neither
lost nor redelivered.
"""

import os

from raftmq import Client, Delivery
from raftmq.errors import NoRoute

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)
QUEUE = "client-api-orders"
COUNT = 100


def main() -> None:
    with Client(URL, name="example") as client:
        client.declare_queue(QUEUE)
        for number in range(COUNT):
            # Pipeline the messages. `flush` waits for all of their confirms.
            client.publish_nowait(b"order %d" % number, routing_key=QUEUE)
        client.flush()
        print(f"{COUNT} orders are on disk on a majority of the nodes")

        try:
            client.publish(b"lost?", routing_key="no-such-queue")
        except NoRoute as error:
            print(f"rejected: {error}")

        channel = client.channel()
        channel.set_prefetch(10)  # at most ten unacknowledged messages
        channel.consume(QUEUE)
        for _ in range(COUNT):
            event = client.next_event(timeout=5.0)
            assert isinstance(event, Delivery), "no delivery arrived, or the queue was deleted"
            event.ack()
        channel.close()

        (queue,) = (q for q in client.inspect("queues") if q["name"] == QUEUE)
        print(f"handled all orders; {queue['ready'] + queue['checked_out']} are left")
        client.delete_queue(QUEUE)


if __name__ == "__main__":
    main()
