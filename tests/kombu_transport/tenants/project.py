"""Creates the project's two tenants and starts a worker."""

import os
from contextlib import contextmanager

from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import connection
from django_tenants.utils import schema_context

from tests.support.celery_worker import Worker

TENANTS = ["north", "south"]
SOON_S = 30


def for_each(call):
    """Call a function in each tenant's schema, and return the results."""
    return [schema_context(tenant)(call)() for tenant in TENANTS]


def values(results):
    return [each.get(SOON_S) for each in results]


@contextmanager
def running_project(tasks, folder, concurrency=3):
    call_command("migrate_schemas", "--shared", "--run-syncdb", verbosity=0)
    for tenant in TENANTS:
        customer = apps.get_model("customers.Customer").objects.create(schema_name=tenant)
        customer.domains.create(domain=tenant)
        connection.cursor().execute(f"CREATE SCHEMA {tenant}")
    call_command("migrate_schemas", "--tenant", "--run-syncdb", verbosity=0)
    invoices = apps.get_model("billing.Invoice").objects
    assert for_each(lambda: invoices.create(owner=connection.schema_name).pk) == [1, 1]
    names = ("DJANGO_SETTINGS_MODULE", "TENANTS_DATABASE", "TENANTS_SCOPE")
    with Worker(
        settings.URL,
        folder,
        concurrency=concurrency,
        application=tasks.__name__,
        environment={name: os.environ[name] for name in names},
    ) as worker:
        worker.wait_ready()
        yield worker
        worker.kill()
