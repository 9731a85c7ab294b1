"""Tests that Celery is patched before first use, regardless of import order."""

import subprocess
import sys

import pytest

from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

FIRST_GROUP = """
from broker.client import Client
waits, publish = [], Client.publish
Client.publish = lambda *args, **options: waits.append(1) or publish(*args, **options)
app.conf.task_default_queue = "first-group"
group(app.signature("work") for _ in range(20)).delay()
print(len(waits), app.control.purge())
"""
APP = "import sys; app = Celery(broker=sys.argv[1])"


def output_of(program: str, url: str) -> str:
    command = [sys.executable, "-c", program, url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.parametrize("names", ["Celery, group", "group, Celery"])
def test_first_group_is_batched(single: Cluster, names: str) -> None:
    assert output_of(f"from celery import {names}\n{APP}{FIRST_GROUP}", single.url) == "0 20\n"


def test_group_on_another_broker_does_not_load_client() -> None:
    program = f"""from celery import Celery, group\n{APP}
group(app.signature("work") for _ in range(3)).delay()
print("broker.client" in sys.modules, app.control.purge())
"""
    assert output_of(program, "memory://") == "False 3\n"


@pytest.mark.parametrize("setting", ["['mail']", "{'nightly': 'shop.tasks.report'}", "5"])
def test_worker_starts_with_unrelated_django_tasks_setting(setting, tmp_path):
    (tmp_path / "shop_settings.py").write_text(f"TASKS = {setting}\nUSE_TZ = True")
    program = (
        "import os, sys, celery, kombu_transport;"
        f"sys.path.append({str(tmp_path)!r});"
        "os.environ['DJANGO_SETTINGS_MODULE'] = 'shop_settings';"
        "celery.Celery(broker='memory://').loader.init_worker();"
        "print('kombu_transport.django_tasks' in sys.modules)"
    )
    assert output_of(program, "") == "False\n"
