"""The projects in the Django, FastAPI, Flask and outbox guides work as written, with a worker."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.end_to_end.guides.manual import programs, with_url
from tests.support.cluster import ROOT, Cluster, python_environment
from tests.support.warm_start import die_with_parent

pytestmark = pytest.mark.slow

DJANGO_SETTINGS = """
SECRET_KEY = "test"
ALLOWED_HOSTS = ["acme.localhost"]
INSTALLED_APPS = ["orders"]
ROOT_URLCONF = "shop.urls"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
"""
DJANGO_MODELS = """
from django.db import models

class Order(models.Model):
    pass

class Invoice(models.Model):
    order = models.OneToOneField(Order, models.CASCADE)
"""
DJANGO_URLS = """
from django.urls import path
from orders.views import place_order

urlpatterns = [path("orders", place_order)]
"""
DJANGO_REQUEST = """
import django, shop
from celery.signals import after_task_publish
from django.core.management import call_command

django.setup()
call_command("migrate", run_syncdb=True, verbosity=0)
from django.core.cache import cache
from django.test import Client
from orders.models import Invoice

sent = {}
after_task_publish.connect(lambda headers, **_: sent.update(headers), weak=False)
order = Client(HTTP_HOST="acme.localhost").post("/orders").json()["order"]
invoice = shop.celery_app.AsyncResult(sent["id"]).get(timeout=60)
cache.set("invoice", invoice)
print(sent["x-key"], Invoice.objects.get(pk=cache.get("invoice")).order_id == order)
"""
DJANGO_OUTBOX = """
from raftmq.outbox.models import OutboxMessage
from orders.models import Order
from orders.tasks import count_invoices, create_invoice

{block}
print(Invoice.objects.get(pk=result.get(timeout=60)).order_id == order.pk)
with transaction.atomic():
    calls = [count_invoices.delay_on_commit() for _ in range(2)]
    print(OutboxMessage.objects.count(), "rows")
print([call.get(timeout=60) for call in calls])
"""
SQLALCHEMY_TASKS = """
from celery import Celery
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

app = Celery("shop", broker={url!r}, backend={url!r})
engine = create_engine("sqlite:///db.sqlite3")

class Base(DeclarativeBase):
    pass

class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)

@app.task
def ship(order_id):
    with Session(engine) as session:
        return session.get(Order, order_id).id
"""
SQLALCHEMY_REQUESTS = """
import asyncio
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from tasks import *

{block}
{async_block}

async def request():
    async_engine = create_async_engine("sqlite+aiosqlite:///db.sqlite3")
    async with AsyncSession(async_engine) as session:
        result = await place_order(session, 18)
    await async_engine.dispose()
    return result

print(result.get(timeout=60), asyncio.run(request()).get(timeout=60))

# The queue is full, so the cluster rejects this row.
from broker.client import Client
with Client(app.conf.broker_url) as client:
    client.declare_queue("mail", arguments={{"x-max-length": 0, "x-overflow": "reject-publish"}})
with Session(engine) as session, session.begin(), outbox(session):
    ship.apply_async([17], queue="mail", task_id="rejected")
select, delete = {statements!r}
with engine.begin() as connection:
    (row,) = connection.exec_driver_sql(select).all()
    print(row.task, connection.exec_driver_sql(delete.replace("ROW_ID", row.id)).rowcount)
"""
CLIENTS = {
    "fastapi": "from fastapi.testclient import TestClient; client = TestClient(web.app)",
    "flask": "client = web.app.test_client()",
}
WEB_REQUEST = """
import json, tasks, web
{client}
response = client.post("/orders/4711")
task_id = json.loads(response.text)["task_id"]
print(response.status_code, tasks.app.AsyncResult(task_id).get(timeout=60))
"""


class Guide:
    """The Python examples of a guide, pointed at a virtual host of the test cluster."""

    def __init__(self, name: str, url: str) -> None:
        page = ROOT / "docs" / "guides" / f"{name}.md"
        self._blocks = [with_url(block, url) for block in programs(page)]
        self.text = page.read_text()

    def example(self, text: str) -> str:
        (block,) = (block for block in self._blocks if text in block)
        return block


def write_project(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


@contextmanager
def worker(folder: Path, app: str) -> Iterator[None]:
    command = [sys.executable, "-m", "celery", "-A", app, "worker", "--pool", "solo"]
    with subprocess.Popen(
        command, cwd=folder, env=python_environment(), preexec_fn=die_with_parent
    ) as process:
        try:
            yield
        finally:
            process.kill()


def run_script(folder: Path, script: str) -> str:
    done = subprocess.run(
        [sys.executable, "-c", script],
        cwd=folder,
        env=python_environment(),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_django_guide_sends_tasks_through_outbox(calm_cluster: Cluster, tmp_path: Path) -> None:
    guide = Guide("django", calm_cluster.url.removesuffix("/") + "django")
    outbox_guide = Guide("outbox", "")
    assert guide.example("INSTALLED_APPS") == outbox_guide.example("INSTALLED_APPS")
    settings = [
        DJANGO_SETTINGS,
        guide.example("INSTALLED_APPS"),
        *map(guide.example, ("CELERY_BROKER_URL", "MIDDLEWARE = [", "CACHES =", "TASKS =")),
        'MIDDLEWARE.append("shop.tenants.tenant_middleware")',
    ]
    files = {
        "shop/settings.py": "\n".join(settings),
        "shop/celery.py": guide.example("autodiscover_tasks"),
        "shop/__init__.py": guide.example("celery_app"),
        "shop/tenants.py": guide.example("def tenant_middleware"),
        "shop/urls.py": DJANGO_URLS,
        "orders/__init__.py": "",
        "orders/models.py": DJANGO_MODELS,
        "orders/tasks.py": guide.example("@shared_task") + guide.example("@unique"),
        "orders/views.py": guide.example("def place_order"),
    }
    write_project(tmp_path, files)
    with worker(tmp_path, "shop"):
        script = DJANGO_REQUEST + DJANGO_OUTBOX.format(block=outbox_guide.example("atomic()"))
        assert run_script(tmp_path, script) == "acme True\nTrue\n2 rows\n[2, 2]\n"


def test_outbox_guide_sends_tasks_with_sqlalchemy(calm_cluster: Cluster, tmp_path: Path) -> None:
    pytest.importorskip("aiosqlite")
    url = calm_cluster.url.removesuffix("/") + "sqlalchemy"
    guide = Guide("outbox", url)
    tasks = SQLALCHEMY_TASKS.format(url=url) + guide.example("outbox_table")
    write_project(tmp_path, {"tasks.py": tasks})
    script = SQLALCHEMY_REQUESTS.format(
        block=guide.example("Session(engine)"),
        async_block=guide.example("run_sync"),
        statements=re.findall(r"^(?:SELECT|DELETE) .*;$", guide.text, re.MULTILINE),
    )
    run_script(tmp_path, "import tasks")  # otherwise two processes race to create the tables
    with worker(tmp_path, "tasks"):
        assert run_script(tmp_path, script) == "17 18\ntasks.ship[rejected] 1\n"


@pytest.mark.parametrize("framework", CLIENTS)
def test_web_guide_sends_tasks(framework: str, calm_cluster: Cluster, tmp_path: Path) -> None:
    guide = Guide("fastapi-and-flask", calm_cluster.url.removesuffix("/") + framework)
    files = {"tasks.py": guide.example("Celery("), "web.py": guide.example(f"from {framework} ")}
    script = WEB_REQUEST.format(client=CLIENTS[framework])
    if framework == "fastapi":
        files["web.py"] += guide.example("raftmq.aio")
        script += 'assert client.post("/invoices/7").json() == {"invoice": "invoice-7"}'
    write_project(tmp_path, files)
    with worker(tmp_path, "tasks"):
        assert run_script(tmp_path, script) == "202 invoice-4711\n"
