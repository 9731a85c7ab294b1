"""A web service that publishes many tasks per request as one batch.

    python -m examples.web_producer.app 8000
    curl -X POST --data '[1, 2, 3]' http://127.0.0.1:8000/orders

The tasks of a request are pipelined, and the response is sent once a majority of the nodes has them
all on disk. Many tasks therefore share one commit without weakening durability.

This example uses plain WSGI. For Django, Flask and FastAPI, a one-line middleware batches each
request's publishes; see docs/guides/fastapi-and-flask.md.
"""

import json
import os
import sys
from collections.abc import Callable, Iterable
from typing import Any
from wsgiref.simple_server import make_server

from celery import Celery
from kombu.exceptions import OperationalError

from raftmq import publish_together

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)
BODY_BYTES_MAX = 1 << 20

app = Celery("web_producer", broker=URL, backend=URL)
app.conf.task_default_queue = "web_orders"


@app.task
def handle(order: int) -> str:
    return f"order {order} is done"


def enqueue(orders: list[int]) -> None:
    """Publish one task per order. Raises an error unless all tasks are confirmed."""
    with publish_together(app):
        for order in orders:
            handle.delay(order)


Start = Callable[[str, list[tuple[str, str]]], object]


def application(environ: dict[str, Any], start_response: Start) -> Iterable[bytes]:
    """Handle POST /orders, whose body is a JSON array of order numbers."""
    if (environ["REQUEST_METHOD"], environ["PATH_INFO"]) != ("POST", "/orders"):
        return _answer(start_response, "404 Not Found", "POST a JSON array to /orders")
    size = min(int(environ.get("CONTENT_LENGTH") or 0), BODY_BYTES_MAX)
    try:
        orders = [int(each) for each in json.loads(environ["wsgi.input"].read(size))]
    except ValueError, TypeError:
        return _answer(start_response, "400 Bad Request", "send a JSON array of numbers")
    try:
        enqueue(orders)
    except OperationalError as error:
        return _answer(
            start_response, "503 Service Unavailable", f"not all orders were queued: {error}"
        )
    return _answer(start_response, "202 Accepted", f"{len(orders)} orders are on disk")


def _answer(start_response: Start, status: str, text: str) -> list[bytes]:
    start_response(status, [("Content-Type", "text/plain; charset=utf-8")])
    return [text.encode() + b"\n"]


def main(port: int) -> None:
    """Serve requests until interrupted."""
    with make_server("127.0.0.1", port, application) as server:
        print(f"listening on http://127.0.0.1:{server.server_port}", flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 8000)
