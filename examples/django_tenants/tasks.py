"""A multi-tenant shop with fair scheduling, an outbox, a debounced task and per-tenant schedules.

    python -m django migrate --settings examples.django_tenants.settings
    celery -A examples.django_tenants.tasks worker --concurrency 1 --loglevel INFO
    python -m examples.django_tenants.visit

Acme's newsletter creates 200 tasks. Globex then sends one email, which does not wait behind them.
Its next email comes from an async view, which awaits the result.

Globex also places three orders. Each gets a receipt through the outbox, the sales total is updated
once for all three, and the order that is rolled back sends nothing. Finally, Globex schedules a
report for 7:00 in its own time zone, and requests the first one immediately.
"""

import os
import time
from contextvars import ContextVar

from celery import Celery
from celery.contrib.django.task import DjangoTask
from celery.signals import before_task_publish
from django.apps import apps

from raftmq import unique

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "examples.django_tenants.settings")

app: Celery[DjangoTask] = Celery("tenants")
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


def orders_of(shop: str):
    # The worker imports this module before Django has loaded the models.
    return apps.get_model("django_tenants", "Order").objects.filter(shop=shop)


@app.task
def send_receipt(shop: str, order_id: int) -> str:
    return f"receipt for {orders_of(shop).get(pk=order_id).article}"


@unique(app.task, key="shop", quiet=2, at_latest=30)
def update_sales(shop: str) -> str:
    """Run two seconds after a shop's last order, or every 30 seconds while orders keep arriving."""
    return f"{shop} has sold {orders_of(shop).count()} articles"


@app.task
def send_report(shop: str) -> str:
    return f"daily report for {shop}"
