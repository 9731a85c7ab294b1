"""Connects the transport to each Celery worker, without a line in the application: the options of
`celery worker`, its signals and its bootsteps."""

from __future__ import annotations

import contextlib
import logging
import os
import re
import sys
from importlib import import_module
from typing import Any

import click
from celery import bootsteps

from kombu_transport.celery_settings import assign_setting
from kombu_transport.results_ahead import share_marks, wait_for_ends
from kombu_transport.worker_report import FILE_OPTION, Report, connection_of, uses_raftmq

logger = logging.getLogger(__name__)


class NoteWorkerState(bootsteps.StartStopStep):
    """Notes in the transport's connection that it belongs to a worker, and when the worker stops.

    The transport removes the ETA of a task that an operator has started early, because the worker
    would wait for it.

    When a worker stops, Celery cancels its consumers. Normally, a cancel first handles the messages
    that have arrived. A worker that stops returns them to their queues instead. Otherwise a worker
    with the solo pool would run all these tasks first.
    """

    requires = (  # those with consumers, so that this step stops before them
        "celery.worker.consumer.tasks:Tasks",
        "celery.worker.consumer.control:Control",
        "celery.worker.consumer.gossip:Gossip",
    )

    def start(self, consumer: Any) -> None:
        """Note that the worker is about to receive tasks."""
        if not uses_raftmq(consumer):
            return
        from broker.client.tasks.revocations import Revocations  # see `plugin`
        from broker.errors import RaftMQError
        from kombu_transport.cancellation import note_keys

        self._tell(consumer, is_worker=True, worker_consumer=consumer)
        with contextlib.suppress(RaftMQError):  # the consumer gets the same error
            io = connection_of(consumer).broker.io_thread()
            io.part(Revocations).on_revoked = note_keys

    def stop(self, consumer: Any) -> None:
        """Note that the worker stops, or that its connection is lost."""
        self._tell(consumer, is_stopping=True)

    @staticmethod
    def _tell(consumer: Any, **facts: object) -> None:
        if uses_raftmq(consumer):
            for name, value in facts.items():
                setattr(connection_of(consumer), name, value)

    def shutdown(self, consumer: Any) -> None:
        """The worker is about to close its connection."""
        self.stop(consumer)
        wait_for_ends()


def add_worker_options(worker: click.Command) -> None:
    """Let all workers report, and add the options to `celery worker`."""
    if any(option.name == FILE_OPTION for option in worker.params):
        return
    from celery.bin.base import CeleryOption
    from celery.signals import (
        celeryd_after_setup,
        import_modules,
        worker_init,
        worker_shutting_down,
    )

    from kombu_transport.cancellation import follow_revocations
    from kombu_transport.worker_shutdown import note_start, note_told

    worker.params += [
        CeleryOption(
            ["--raftmq-report"],
            is_flag=True,
            default=None,
            help="Has no effect: each worker reports its slots and running tasks to the broker.",
            help_group="RaftMQ",
        ),
        CeleryOption(
            ["--raftmq-ready-file"],
            metavar="PATH",
            help=("Touch this file while the worker consumes; remove it when the worker stops."),
            help_group="RaftMQ",
        ),
    ]
    import_modules.connect(_import_django_tasks, weak=False)
    worker_init.connect(_on_worker_init, weak=False)
    worker_init.connect(note_start, weak=False)
    worker_init.connect(share_marks, weak=False)
    worker_init.connect(follow_revocations, weak=False)
    celeryd_after_setup.connect(_on_worker_setup, weak=False)
    worker_shutting_down.connect(note_told, weak=False)


def _import_django_tasks(**_: Any) -> None:
    """Let a Django project's workers know the Celery task that runs those of `django.tasks`."""
    if "django.conf" not in sys.modules or "DJANGO_SETTINGS_MODULE" not in os.environ:
        return
    from django.conf import settings

    module = "kombu_transport.django_tasks"
    backends = getattr(settings, "TASKS", None) or {}
    if any(str(each.get("BACKEND")).startswith(module) for each in backends.values()):
        import_module(module)


def _on_worker_setup(instance: Any, **_: Any) -> None:
    app = instance.app
    connection = app.connection_for_read()
    transport = connection.get_transport_cls()
    module = sys.modules.get("kombu_transport.transport")  # loaded by now if the URL is RaftMQ's
    if module is None or not issubclass(transport, module.Transport):
        if re.match(r"raftmqs?:/(?!/)", str(connection.hostname)):
            # Kombu uses the whole text as the host name of a RabbitMQ server.
            logger.error("the broker's URL needs two slashes after the colon: raftmq://HOST//")
        return

    # Imported here, because a worker with another broker must not load `broker`.
    from kombu_transport.declaring import declare_for_worker
    from kombu_transport.follow_ups import retry_follow_ups
    from kombu_transport.holds import follow_keys
    from kombu_transport.task_ends import follow_tasks

    if instance.prefetch_multiplier > 1:  # with 1, a worker must not fetch tasks in advance
        options = app.conf.broker_transport_options
        assign_setting(app.conf, "broker_transport_options", {"read_ahead": True, **options})
    declare_for_worker(instance)
    retry_follow_ups(app)
    follow_tasks(app, instance.hostname, getattr(instance, "consumer", None))
    follow_keys(app)


def _on_worker_init(sender: Any, **_: Any) -> None:
    steps = sender.app.steps["consumer"]
    steps.add(NoteWorkerState)
    if not any(isinstance(step, type) and issubclass(step, Report) for step in steps):
        steps.add(Report)
