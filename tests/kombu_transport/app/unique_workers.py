"""Starts workers for `unique_app` and reads the runs that they record."""

from pathlib import Path

from tests.kombu_transport.app import unique_app as tasks
from tests.support.celery_worker import Worker, lines_of
from tests.support.entry_points import python_path

SOON_S = 30.0


def worker_of(url, folder, **options):
    environment = python_path(folder / "installed")
    arguments = ("--without-gossip",)
    return Worker(
        url,
        folder,
        application=tasks.__name__,
        environment=environment,
        arguments=arguments,
        **options,
    )


def runs(page):
    return [version for (version,) in lines_of(Path(page))]


def values(*results):
    return [result.get(timeout=SOON_S) for result in results]
