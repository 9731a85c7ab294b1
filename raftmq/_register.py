"""Registers RaftMQ in an application that is packaged without entry points."""

import sys

from kombu_transport.register import register as register_transport


def register() -> None:
    """Add RaftMQ's URL schemes to Kombu, and its extensions to Celery. Idempotent.

    `celery raftmq` is added only if `celery.bin.celery` is already imported.
    """
    register_transport()
    if program := getattr(sys.modules.get("celery.bin.celery"), "celery", None):
        from raftmq.celery_plugin import raftmq  # not lazy: see `kombu_transport.lazy_names`

        program.add_command(raftmq)
