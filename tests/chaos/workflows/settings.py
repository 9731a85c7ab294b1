"""What the test's process and the workers share: Celery's settings, the plans and the round."""

from pathlib import Path
from typing import Any

from celery import Celery
from msgspec import Struct

from kombu_transport import safe_defaults
from kombu_transport.runtime.safe_settings import SAFE_SETTINGS
from tests.chaos.workflows.canvas import PARKING, REJECTING_TASK
from tests.chaos.workflows.plan import FaultKind, Workflow

SETUP = "CHAOS_SETUP"
"""The environment variable with the path of the `Setup`."""
GATE = "gate"
"""While this file exists, each task waits in its slot."""
SESSION_GRACE_S = 1
SILENCE_GRACE_S = 12
"""Too long for a busy machine to end a session. It applies to a worker that dies with its node."""
CRASH_LIMIT = 1000
"""In a pool without processes, the crashes of other tasks can hit a slow one 20 times in a row."""


class Setup(Struct, frozen=True):
    broker: str  #: a URL that bypasses the proxies
    backend: str  #: a URL, or "" for that of the broker
    database: dict[str, Any] | None  #: for Django's backend
    faults: frozenset[FaultKind]
    workflows: list[Workflow]
    is_async: bool
    acks: str
    ignores_results: bool


def configure(app: Celery, setup: Setup, url: str) -> None:
    if setup.database:
        _set_up_django(setup.database)
    app.conf.update(
        broker_url=url,
        result_backend=setup.backend or url,
        task_routes={REJECTING_TASK: {"queue": PARKING}},
        task_ignore_result=setup.ignores_results,
        worker_lost_wait=0.1,
    )
    if url.startswith("redis"):
        app.conf.update(SAFE_SETTINGS)
        return
    graces = {"session_grace": SESSION_GRACE_S, "silence_grace": SILENCE_GRACE_S}
    app.conf.broker_transport_options = graces | {"crash_limit": CRASH_LIMIT}
    if not setup.backend:
        app.conf.result_backend_transport_options = graces
    if setup.acks == "safe":
        safe_defaults(app, keep_failed=True)
    elif setup.acks == "late":
        app.conf.task_acks_late = True


def _set_up_django(database: dict[str, Any]) -> None:
    import django
    from django.conf import settings

    if not settings.configured:
        apps = ["django_celery_results"]
        settings.configure(INSTALLED_APPS=apps, DATABASES={"default": database}, USE_TZ=True)
        django.setup()


def round_folder(folder: Path, round: int) -> Path:
    return folder / f"round-{round}"


def current_round(folder: Path) -> int:
    """A resent message is equal to the first one, so only the time of a run shows its round."""
    return 2 if round_folder(folder, 2).exists() else 1
