"""Settings of a django-tenants project, which has a PostgreSQL schema for each tenant."""

import json
import os

URL = os.environ["RAFTMQ_TEST_URL"]

SHARED_APPS = [
    "django_tenants",
    "django.contrib.contenttypes",
    "django_celery_beat",
    "raftmq.outbox",
    f"{__package__}.customers",
]
# The outbox is listed here too, so that each tenant has a table that no worker sweeps.
TENANT_APPS = ["django_celery_beat", "raftmq.outbox", f"{__package__}.billing"]
MIGRATION_MODULES = {"django_celery_beat": None}  # creating its tables directly is faster
INSTALLED_APPS = list(dict.fromkeys(SHARED_APPS + TENANT_APPS))
TENANT_MODEL, TENANT_DOMAIN_MODEL = "customers.Customer", "customers.Domain"
DATABASES = {
    "default": json.loads(os.environ["TENANTS_DATABASE"])
    | {"ENGINE": "django_tenants.postgresql_backend"}
}
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
TASKS = {"default": {"BACKEND": "raftmq.django_tasks.RaftMQBackend"}}
CACHES = {
    "default": {
        "BACKEND": "raftmq.django_cache.RaftMQCache",
        "LOCATION": URL,
        "KEY_FUNCTION": "django_tenants.cache.make_key",
    }
}

CELERY_BROKER_URL = CELERY_RESULT_BACKEND = URL
CELERY_RAFTMQ_BEAT = {"in_workers": True}
if scope := os.environ["TENANTS_SCOPE"]:
    CELERY_RAFTMQ_SCOPE = scope
