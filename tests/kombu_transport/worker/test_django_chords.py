"""Tests whether the parts that django-celery-results has stored are recognized as counted."""

import subprocess
import sys

import pytest

from tests.support.cluster import python_environment

pytestmark = pytest.mark.slow

PROGRAM = """
import celery, django
from celery.app.task import Context
from django.conf import settings
from django.core.management import call_command
from kombu_transport.worker.django_chords import has_counted_stored_parts

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(INSTALLED_APPS=["django_celery_results"], DATABASES={"default": database})
django.setup()
call_command("migrate", verbosity=0)
app = celery.Celery(broker="memory://", backend="django-db")
backend, parts = app.backend, [app.AsyncResult(str(number)) for number in range(1200)]
header = app.GroupResult("chord", [*parts[:600], app.GroupResult("nested", parts[600:])])
backend.apply_chord(header, {"chord_size": len(parts)})

for id in ("0", "1199"):
    backend.store_result(id, None, "STARTED")
    print(has_counted_stored_parts(backend, "chord"), end=" ")
    backend.store_result(id, 1, "SUCCESS")
    print(has_counted_stored_parts(backend, "chord"), end=" ")
    backend.on_chord_part_return(Context(id=id, group="chord"), "SUCCESS", 1)
    print(has_counted_stored_parts(backend, "chord"))
print(has_counted_stored_parts(backend, "finished"))
print(has_counted_stored_parts(celery.Celery(backend="cache+memory://").backend, "chord"))
"""


def test_stored_part_is_counted_only_after_its_return():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        env=python_environment(),
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert done.stdout.splitlines() == [*["True False True"] * 2, "True", "False"], done.stderr
