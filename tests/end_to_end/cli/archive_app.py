"""A Celery application with the long names, long errors and task trees of a real one."""

import os
from typing import Any

from celery import Celery

from tests.support.celery_app import URL

QUEUES = [f"documents_file_metadata_processing_{number:02}" for number in range(40)]
NAMES = [
    f"archive.apps.{'document_' * (number % 4)}parsing_{number // 2}.{module}.task_file_{verb}"
    for number in range(50)
    for module, verb in (
        ("tasks", f"page_content_extract_{number}"),
        ("tasks", f"index_{number}"),
        (f"jobs_{number % 2}", "process"),
    )
]
ERROR = "could not connect to server: Connection refused\n\t" + "Is the server running?\n" * 11
TREE_SIZE, BROKEN = 60, 45

app = Celery("archive", broker=os.environ.get(URL), backend=os.environ.get(URL))
app.conf.update(task_default_queue=QUEUES[0], broker_connection_retry_on_startup=True)


def work(number: int | None = None, fails: bool = False) -> None:
    """Task `number` of the tree sends three more. One leaf fails."""
    for child in () if number is None else range(3 * number + 1, min(3 * number + 4, TREE_SIZE)):
        app.tasks[NAMES[child]].apply_async((child,), task_id=tree_id(child))
    if fails or number == BROKEN:
        raise ConnectionError(ERROR + "The end.")


def tree_id(number: int) -> str:
    return f"00000000-0000-4000-8000-{number:012}"


TASKS: list[Any] = [app.task(name=name, shared=False)(work) for name in NAMES]
