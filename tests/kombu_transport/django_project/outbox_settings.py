"""Django settings for the test project with the outbox."""

import os

from tests.kombu_transport.django_project.settings import TASKS, USE_TZ

__all__ = ["TASKS", "USE_TZ"]

INSTALLED_APPS = ["kombu_transport.outbox"]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ.get("PROJECT_DATABASE")}
}
