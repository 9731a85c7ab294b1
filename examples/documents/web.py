"""The web service, which `uvicorn examples.documents.web:api` serves.

A real application would also check that a workflow belongs to the user who requests it.
"""

from collections.abc import AsyncIterator
from pathlib import Path
from uuid import UUID

from celery import chord
from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import FileResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent

from examples.documents.tasks import app, read_page, summarize
from raftmq.aio import send, wait, workflow
from raftmq.errors import CancellationUnconfirmed, NotFound

LINES_PER_PAGE = 10
PAGES_MAX = 1000
BYTES_MAX = 1 << 20

api = FastAPI()


@api.get("/")
async def show_page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@api.post("/documents", status_code=202)
async def upload(request: Request) -> dict[str, str]:
    data = b""
    async for chunk in request.stream():
        data += chunk
        if len(data) > BYTES_MAX:
            raise HTTPException(413, "The document is larger than 1 MiB.")
    if not (lines := data.decode(errors="replace").splitlines()):
        raise HTTPException(400, "The document is empty.")
    starts = range(0, len(lines), LINES_PER_PAGE)
    if len(starts) > PAGES_MAX:  # each is a task
        raise HTTPException(413, f"The document has more than {PAGES_MAX:,} pages.")
    pages = ["\n".join(lines[at : at + LINES_PER_PAGE]) for at in starts]
    result = await send(chord([read_page.s(page) for page in pages], summarize.s()))
    return {"id": result.id}


@api.get("/documents/{id}/progress", response_class=EventSourceResponse)
async def follow(id: UUID) -> AsyncIterator[ServerSentEvent]:
    try:
        async for status in workflow(app, id).watch():
            fields = ("state", "done", "total", "is_finished")
            yield ServerSentEvent(data={name: getattr(status, name) for name in fields})
    except NotFound:
        yield ServerSentEvent(event="missing", data={})


@api.post("/documents/{id}/cancel")
async def cancel(id: UUID) -> None:
    job = workflow(app, id)
    if (await job.status()).state == "unknown":  # the broker would keep any ID for seven days
        raise HTTPException(404, "This document was not found.")
    try:
        await job.cancel()
    except CancellationUnconfirmed:
        raise HTTPException(503, "Some pages may still be read. Try again.") from None


@api.get("/documents/{id}")
async def show_summary(id: UUID) -> list[str]:
    if (await workflow(app, id).status()).state != "succeeded":
        raise HTTPException(404, "This document has no summary.")
    words: list[str] = await wait(app.AsyncResult(str(id)), timeout=10)
    return words
