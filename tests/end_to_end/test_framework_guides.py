"""The projects in the Django, FastAPI and Flask guides work as written, with a real worker."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.end_to_end.test_manual import URL, programs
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
CLIENTS = {
    "fastapi": "from fastapi.testclient import TestClient; client = TestClient(web.app)",
    "flask": "client = web.app.test_client()",
}
WEB_REQUEST = """
import json, tasks, web
{client}
response = client.post("/orders/4711")
task_id = json.loads(response.text)["task_id"]
print(response.status_code, tasks.celery.AsyncResult(task_id).get(timeout=60))
"""


class Guide:
    """The Python examples of a guide, pointed at a virtual host of the test cluster."""

    def __init__(self, name: str, url: str) -> None:
        page = ROOT / "docs" / "guides" / f"{name}.md"
        self._blocks = [URL.sub(url, block) for block in programs(page)]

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


def test_django_guide_sends_task_with_tenant_key(calm_cluster: Cluster, tmp_path: Path) -> None:
    guide = Guide("django", calm_cluster.url.removesuffix("/") + "django")
    settings = [
        DJANGO_SETTINGS,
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
        "orders/tasks.py": guide.example("@shared_task"),
        "orders/views.py": guide.example("def place_order"),
    }
    write_project(tmp_path, files)
    with worker(tmp_path, "shop"):
        assert run_script(tmp_path, DJANGO_REQUEST) == "acme True\n"


@pytest.mark.parametrize("framework", CLIENTS)
def test_web_guide_sends_tasks(framework: str, calm_cluster: Cluster, tmp_path: Path) -> None:
    guide = Guide("fastapi-and-flask", calm_cluster.url.removesuffix("/") + framework)
    files = {"tasks.py": guide.example("Celery("), "web.py": guide.example(f"from {framework} ")}
    write_project(tmp_path, files)
    with worker(tmp_path, "tasks"):
        script = WEB_REQUEST.format(client=CLIENTS[framework])
        assert run_script(tmp_path, script) == "202 invoice-4711\n"
