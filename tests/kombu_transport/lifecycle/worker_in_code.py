"""Starts a matrix worker with `app.Worker()`, reading its options as JSON from `argv[1]`."""

import json
import sys

if __name__ == "__main__":
    options = json.loads(sys.argv[1])
    if options["pool"] in ("gevent", "eventlet"):
        from celery import maybe_patch_concurrency

        maybe_patch_concurrency(["", "--pool", options["pool"]])

    from tests.kombu_transport.lifecycle.app import app

    app.Worker(**options).start()
