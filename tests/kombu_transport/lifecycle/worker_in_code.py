"""Starts the worker of the matrix with `app.Worker()`. The argument has its options as JSON."""

import json
import sys

if __name__ == "__main__":
    options = json.loads(sys.argv[1])
    if options["pool"] in ("gevent", "eventlet"):
        from celery import maybe_patch_concurrency

        maybe_patch_concurrency(["", "--pool", options["pool"]])

    from tests.kombu_transport.lifecycle.app import app

    app.Worker(**options).start()
