"""Settings for a multi-tenant Django site that serves each tenant on its own subdomain."""

import os
from pathlib import Path

SECRET_KEY = "only for this example"
ALLOWED_HOSTS = [".localhost"]
ROOT_URLCONF = "examples.django_tenants.views"
MIDDLEWARE = ["examples.django_tenants.tasks.tenant_middleware"]
INSTALLED_APPS = ["raftmq.outbox", "examples.django_tenants"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": os.environ.get("TENANTS_DATABASE", Path(__file__).with_name("db.sqlite3")),
    }
}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

RAFTMQ_URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)
CELERY_BROKER_URL = RAFTMQ_URL
CELERY_RESULT_BACKEND = RAFTMQ_URL
CELERY_TASK_DEFAULT_QUEUE = "tenants"
# The workers elect a scheduler, so there is no `celery beat` process.
CELERY_RAFTMQ_BEAT = {"in_workers": True}
