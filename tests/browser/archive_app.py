"""A document archive with the shape of a real application, for the browser tests.

It has 150 long task names, many with the same ending, 40 queues, and errors of several lines.
An upload starts a tree of 60 tasks that send each other, one of which fails.
"""

import os
import time
from typing import Any

from celery import Celery

from tests.support.celery_app import URL

app = Celery("archive", broker=os.environ.get(URL), backend=os.environ.get(URL))
app.conf.update(broker_connection_retry_on_startup=True)

MODULES = (
    *("documents", "document_indexing", "document_parsing", "dynamic_search", "file_metadata"),
    *("ocr", "duplicates", "signature_captures", "sources", "storage"),
)
ACTIONS = (
    *("file_upload", "file_checksum_update", "file_page_count_update", "version_create"),
    *("version_page_list_reset", "version_export", "index_instance_add", "trash_can_empty"),
    *("type_retention_policy_check", "stub_delete", "page_image_cache_generate", "event_commit"),
    "version_page_content_process",
)
NAMES = [
    *(f"archive.apps.{m}.tasks.task_{m}_{action}" for m in MODULES for action in ACTIONS),
    *(f"archive.apps.{m}.tasks.{end}" for m in MODULES for end in ("cleanup", "periodic.reindex")),
]
QUEUES = [f"{m}_{kind}" for m in MODULES for kind in ("fast", "slow", "periodic", "maintenance")]

UPLOAD = NAMES[0]
OCR = "archive.apps.ocr.tasks.task_ocr_version_page_content_process"
SEARCH = max(NAMES, key=len)
ERROR = """column ocr_documentversionpageocrcontent.content does not exist
LINE 1: ...ersionpageocrcontent"."document_version_page_id", "ocr_docum...
                                                             ^
HINT:  Perhaps you meant to reference the column "ocr_documentversionpageocrcontent.contents"."""


class ProgrammingError(Exception):
    pass


def queue_of(name: str) -> str:
    return QUEUES[NAMES.index(name) % len(QUEUES)]


def upload_plan(levels: int = 10) -> list[Any]:
    """Return a tree of 60 tasks as [name, fails, children]. The last and deepest one fails."""
    names = iter([name for name in NAMES[1::2] if name != OCR])

    def branch(size: int) -> list[Any]:
        return [next(names), False, [branch(1) for _ in range(size - 1)]]

    plan = [OCR, True, []]
    for _ in range(levels - 1):
        plan = [next(names), False, [branch(4), branch(1), plan]]
    return [UPLOAD, False, [branch(3), branch(1), plan]]


def query(frames: int) -> None:
    """Fail below many frames, as a database query does."""
    if not frames:
        raise ProgrammingError(ERROR)
    execute(frames - 1)


def execute(frames: int) -> None:
    query(frames)


def work(fails: bool = False, children: Any = ()) -> None:
    time.sleep(0.005)
    for name, *arguments in children:
        app.tasks[name].delay(*arguments)
    if fails:
        query(12)


for each in NAMES:
    app.task(name=each, queue=queue_of(each), shared=False)(work)
