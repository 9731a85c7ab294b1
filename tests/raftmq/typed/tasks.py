"""Correct definitions, with each decorator. Type checkers read this file, and a test runs it."""

import os
from collections.abc import AsyncIterator
from decimal import Decimal
from typing import Any

from celery import Celery, Task, shared_task
from pydantic import BaseModel

from raftmq import (
    AsyncCache,
    ResumableTask,
    SingletonTask,
    UniqueTask,
    app_cache,
    async_task,
    resumable,
    singleton,
    unique,
)
from raftmq.aio import resource, run_sync

app = Celery("typed", broker=os.environ["RAFTMQ_URL"], task_always_eager=True)
cache = app_cache(app, "prices")
async_cache = AsyncCache(cache)
BOUND: dict[str, Any] = {"bind": True}


class Audited(Task[..., Any]):
    def audit(self) -> str:
        return "audited"


class Order(BaseModel):
    number: int


@unique(app.task, key="page", max_retries=3)
def render(page: str, version: int = 0) -> int:
    return version


@unique(shared_task, bind=True)
def render_bound(self: UniqueTask, page: str) -> int:
    return len(self.unique_id(page))


@singleton(shared_task, key="user", on_running="skip")
def sync(user: int, **labels: Any) -> str:
    return str(user)


@singleton(app.task, bind=True)
def sync_bound(self: SingletonTask, user: int) -> int:
    return self.check_lock() + self.lock_token


@app.task(base=SingletonTask, bind=True, singleton_key="user")
def sync_by_base(self: SingletonTask, user: int) -> int:
    return self.lock_token


@resumable(app.task, bind=True)
def export(self: ResumableTask, pages: int) -> list[int]:
    if pages < 0:
        raise self.retry(args=(0,), countdown=1, start_over=True)
    for page in range(self.progress or 0, pages):
        self.checkpoint(page + 1, done=page + 1, total=Decimal(pages))
    return [pages]


@resumable(shared_task, bind=True)
def export_shared(self: Task[..., Any], pages: int) -> int:
    return pages


@unique(app.task)
def summarize(options: dict[str, Any]) -> dict[str, Any]:
    return options


@shared_task
def clean_up(days: int = 7) -> int:
    return days


@resource
async def connection() -> AsyncIterator[bytes]:
    yield b"open"


@shared_task
@async_task
async def fetch(url: str, *, retries: int = 0) -> bytes:
    await run_sync(url.split, ",")
    return await connection()


@unique(app.task, key="url")
@async_task
async def fetch_once(url: str) -> float:
    return 1.0


@singleton(shared_task, bind=True)
@async_task
async def fetch_alone(self: SingletonTask, url: str) -> int:
    return self.lock_token


@unique(app.task, base=Audited)
def audited(page: str) -> int:
    return 1


@singleton(app.task, base=Audited, bind=True)
def audited_bound(self: Audited, user: int) -> str:
    return self.audit()


@resumable(app.task, base=Audited, bind=True)
def audited_export(self: ResumableTask, pages: int) -> int:
    return pages


@unique(app.task, **BOUND)
def with_shared_options(self: UniqueTask, page: str) -> str:
    return page


@singleton(app.task, bind=bool(BOUND))
def with_computed_option(self: SingletonTask, user: int) -> int:
    return user


@unique(app.task, key=(), bind=True, pydantic=True)
def validate_unique(self: UniqueTask, order: Order) -> Order:
    return order


@singleton(app.task, key=(), bind=True, pydantic=True)
def validate_singleton(self: SingletonTask, order: Order) -> Order:
    return order


@resumable(app.task, bind=True, pydantic=True)
def validate_resumable(self: ResumableTask[[Order], Order], order: Order) -> Order:
    return order


@cache.memoize(ttl=60)
def price(article: str) -> int:
    return len(article)


@async_cache.memoize(ttl=60)
async def async_price(article: str) -> int:
    return len(article)


@singleton(app.task)
@cache.memoize(ttl=60)
def cached_task(article: str) -> int:
    return len(article)


class Account:
    @cache.memoize(key="month")
    def total(self, month: int) -> float:
        return 1.0

    @async_cache.memoize(key="month")
    async def async_total(self, month: int) -> float:
        return 1.0

    @classmethod
    @cache.memoize(key="month")
    def count(cls, month: int) -> int:
        return 1

    @staticmethod
    @cache.memoize()
    def rate(currency: str) -> float:
        return 1.0

    @staticmethod
    @cache.memoize()
    def describe(value: object) -> str:
        return str(value)

    @staticmethod
    @cache.memoize()
    def currencies() -> list[str]:
        return ["EUR"]

    @staticmethod
    @cache.memoize()
    def fee(currency: str | None = None) -> float:
        return 1.0

    @cache.memoize(key=())
    def limits(self, overrides: dict[str, Any]) -> dict[str, Any]:
        return overrides

    @cache.memoize(key=())
    def owner(self) -> str:
        return "Ada"


class Savings(Account):
    pass
