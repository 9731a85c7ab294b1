"""Dead-letter tasks that cannot be processed, then inspect and redrive them.

    celery -A examples.dead_letters.tasks worker --loglevel INFO
    python -m examples.dead_letters.send
    raftmq queue list
    raftmq queue peek supply.dead
    raftmq queue redrive supply.dead --rate 10 --yes

The queue arguments are the same as in RabbitMQ. A rejected task is routed to the dead-letter
exchange, with its history in the `x-death` header. So is a poison task that has crashed three
workers, which keeps it from crashing more.
"""

import os
from pathlib import Path

from celery import Celery
from celery.exceptions import Reject
from kombu import Exchange, Queue

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)
SUPPLIER = Path(os.environ.get("SUPPLIER_FILE", "/tmp/supplier-is-back"))

app = Celery("dead_letters", broker=URL, backend=URL)

dead = Exchange("supply.dead", type="fanout")
app.conf.update(
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    task_acks_on_failure_or_timeout=False,
    task_default_queue="supply",
    task_queues=[
        Queue(
            "supply",
            Exchange("supply"),
            routing_key="supply",
            queue_arguments={
                "x-dead-letter-exchange": dead.name,
                "x-delivery-limit": 3,
            },
        )
    ],
)


def declare_dead_letters() -> None:
    """Declare the dead-letter queue. It has no consumers and is meant for inspection."""
    with app.connection_for_write() as connection:
        Queue("supply.dead", dead, routing_key="").bind(connection.default_channel).declare()


@app.task
def order(number: int) -> str:
    """Process an order, or reject it while the supplier is unavailable."""
    if not SUPPLIER.exists():
        raise Reject("the supplier is unavailable", requeue=False)
    return f"order {number} is done"
