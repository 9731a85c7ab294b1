"""Fetch pages and store them, in async tasks that share one HTTP client and one database engine.

    pip install fastapi httpx 'sqlalchemy[asyncio]' aiosqlite
    python -m http.server --bind 127.0.0.1 8001
    celery -A examples.async_tasks.tasks worker --pool threads --concurrency 100 --loglevel INFO
    python -m examples.async_tasks.visit README.md LICENSE

The second command serves the pages. Set `PAGES_SITE` to fetch them from another site, and
`PAGES_DATABASE` to store them in another database, such as `postgresql+asyncpg:///pages`.
"""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
from celery import Celery
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.schema import CreateTable

from raftmq import async_task
from raftmq.aio import resource

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)
SITE = os.environ.get("PAGES_SITE", "http://127.0.0.1:8001")
DATABASE = os.environ.get(
    "PAGES_DATABASE", f"sqlite+aiosqlite:///{Path(__file__).with_name('pages.sqlite3')}"
)

app = Celery("async_tasks", broker=URL, backend=URL)


class Base(DeclarativeBase):
    pass


class Page(Base):
    __tablename__ = "pages"

    name: Mapped[str] = mapped_column(primary_key=True)
    status: Mapped[int]
    size: Mapped[int]


@resource
async def http() -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient() as client:
        yield client


@resource
async def database() -> AsyncIterator[AsyncEngine]:
    engine = create_async_engine(DATABASE)
    try:
        async with engine.begin() as connection:  # a real application would use migrations
            await connection.execute(CreateTable(Base.metadata.tables["pages"], if_not_exists=True))
        yield engine
    finally:
        await engine.dispose()


@app.task(
    acks_late=True, autoretry_for=(httpx.TransportError,), retry_backoff=True, soft_time_limit=30
)
@async_task
async def fetch(name: str) -> None:
    client = await http()
    response = await client.get(f"{SITE}/{name}")
    page = Page(name=name, status=response.status_code, size=len(response.content))
    async with AsyncSession(await database()) as session, session.begin():
        await session.merge(page)  # unlike `add`, this is safe to repeat after a redelivery
