"""Django settings for the test project."""

from __future__ import annotations

USE_TZ = True
TASKS = {
    "default": {
        "BACKEND": "kombu_transport.django_tasks.RaftMQBackend",
        "QUEUES": ["default", "mail"],
        "OPTIONS": {"app": "tests.kombu_transport.django_project.celery_app.app"},
    }
}
