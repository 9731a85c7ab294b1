"""Tests that django-celery-results sends a chord's body once, however often a part is counted."""

import subprocess
import sys

import pytest

from tests.support.cluster import python_environment

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, celery, django
from celery.app.task import Context
from django.conf import settings
from django.core.management import call_command
from kombu_transport.patching import install
from kombu_transport.worker.patches import WORKER_PATCHES

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(INSTALLED_APPS=["django_celery_results"], DATABASES={"default": database})
django.setup()
call_command("migrate", verbosity=0)
from django_celery_results.backends import database
from django_celery_results.models import ChordCounter

database.allow_join_result = celery.result.denied_join_result  # as if another thread had undone it

app = celery.Celery(broker=sys.argv[1], backend="django-db")
app.send_task = lambda name, args, *_, **options: print(name, args[0][0], len(args[0]))
install(WORKER_PATCHES, app=app)
backend, parts = app.backend, [app.AsyncResult(str(number)) for number in range(1200)]
header = app.GroupResult("chord", [*parts[:600], app.GroupResult("nested", parts[600:])])
backend.apply_chord(header, {"chord_size": 3})


def count(id):
    request = Context(id=id, group="chord", chord=app.signature("body"))
    backend.on_chord_part_return(request, "SUCCESS", 1)


late = ["1199", "600", "0"] if sys.argv[2] == "reversed" else ["0", "600", "1199"]
for part in parts:
    backend.store_result(part.id, 1, "STARTED" if part.id in late else "SUCCESS")
for id in late:
    print(id)
    backend.store_result(id, 1, "SUCCESS")
    count(id)
    count(id)
assert not ChordCounter.objects.exists()
"""


@pytest.mark.parametrize(
    ("broker", "order", "expected"),
    [
        ("raftmq://127.0.0.1:1//", "forward", ["0", "600", "1199", "body 1 601"]),
        ("raftmq://127.0.0.1:1//", "reversed", ["1199", "600", "0", "body 1 601"]),
        ("memory://", "forward", ["0", "600", "1199"]),  # other applications are not patched
    ],
)
def test_body_is_sent_once_after_last_part(broker, order, expected):
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, broker, order],
        env=python_environment(),
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert (done.returncode, done.stdout.splitlines()) == (0, expected), done.stderr
