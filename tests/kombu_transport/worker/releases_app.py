"""An application whose queue has the declaration of the release that `RELEASE` names.

Run as a program, it sends tasks until its standard input is closed, and prints how many,
and where it imported RaftMQ from.
"""

import os
import select
import sys

from kombu import Exchange, Queue

import kombu_transport
from tests.support.celery_app import app, record

RELEASES = {
    "old": {"queue_arguments": {"x-rate": "500/s"}, "max_length": 5000},
    "new": {"queue_arguments": {"x-rate": "900/s"}, "max_length": 1000, "message_ttl": 600},
    "bare": {},
    "other": {"exchange": Exchange("work", "topic"), "durable": False, "max_priority": 5},
}

app.main = os.environ.get("APPLICATION", "shop")
declaration = {"exchange": Exchange("work"), **RELEASES[os.environ["RELEASE"]]}
app.conf.task_queues = [Queue("work", routing_key="work", **declaration)]

if __name__ == "__main__":
    sent = 0
    while not sent or not select.select([sys.stdin], [], [], 0.05)[0]:
        with app.connection_for_write() as connection:  # a new one declares the queue again
            record.apply_async((sys.argv[1], sent), queue="work", connection=connection)
        sent += 1
    print(sent, kombu_transport.__file__)
