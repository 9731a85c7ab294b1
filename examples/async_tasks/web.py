"""The web service, which `uvicorn examples.async_tasks.web:api` serves."""

from fastapi import FastAPI
from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession

from examples.async_tasks.tasks import Page, database, fetch
from raftmq.aio import send

api = FastAPI()


@api.post("/pages/{name}", status_code=202)
async def request_page(name: str) -> dict[str, str]:
    result = await send(fetch.s(name))
    return {"task_id": result.id}


@api.get("/pages")
async def list_pages() -> dict[str, dict[str, int]]:
    # The web server has its own event loop, so it gets its own engine.
    async with AsyncSession(await database()) as session:
        pages = await session.scalars(select(Page))
        return {page.name: {"status": page.status, "size": page.size} for page in pages}
