"""Django settings for the test project."""

USE_TZ = True
TASKS = {
    "default": {
        "BACKEND": "kombu_transport.django_tasks.RaftMQBackend",
        "QUEUES": ["default", "mail"],
        "OPTIONS": {"app": "tests.kombu_transport.django_project.celery_app.app"},
    }
}
