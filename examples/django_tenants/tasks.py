"""Use the tenant as each task's fairness key, so that one tenant cannot delay the others.

    celery -A examples.django_tenants.tasks worker --concurrency 1 --loglevel INFO
    python -m examples.django_tenants.visit

Acme's newsletter creates 200 tasks. Globex then sends one email, which does not wait behind them.
"""

from __future__ import annotations

import os
import time
from contextvars import ContextVar

from celery import Celery
from celery.signals import before_task_publish

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "examples.django_tenants.settings")

app = Celery("tenants")
app.config_from_object("django.conf:settings", namespace="CELERY")

tenant: ContextVar[str | None] = ContextVar("tenant", default=None)


def tenant_middleware(get_response):
    """Record the request's tenant, which is the first label of its host name."""

    def middleware(request):
        token = tenant.set(request.get_host().partition(".")[0])
        try:
            return get_response(request)
        finally:
            tenant.reset(token)

    return middleware


@before_task_publish.connect
def add_fairness_key(headers, **kwargs):
    if tenant.get():
        headers.setdefault("x-key", tenant.get())


@app.task
def send_newsletter(readers: int) -> None:
    for number in range(readers):
        send_mail.delay(f"reader {number}")  # inherits the fairness key


@app.task(bind=True)
def send_mail(self, to: str) -> str:
    time.sleep(0.2)
    return f"{self.request.headers['x-key']} wrote to {to}"
