"""Summarize a document in a workflow, while a web page shows its progress and can cancel it.

    pip install fastapi uvicorn
    celery -A examples.documents.tasks worker --concurrency 2 --loglevel INFO
    uvicorn examples.documents.web:api

Then open http://127.0.0.1:8000 and upload a text file, such as README.md.
"""

import os
import re
import time
from collections import Counter

from celery import Celery

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)
PAGE_SECONDS = float(os.environ.get("PAGE_SECONDS", "1"))

app = Celery("documents", broker=URL, backend=URL)


@app.task
def read_page(text: str) -> dict[str, int]:
    time.sleep(PAGE_SECONDS)  # stands for a slow, paid call, such as to a language model
    return dict(Counter(re.findall(r"\w{4,}", text.lower())))


@app.task
def summarize(pages: list[dict[str, int]]) -> list[str]:
    words: Counter[str] = Counter()
    for page in pages:
        words.update(page)
    return [word for word, _ in words.most_common(5)]
