"""Actions on Celery tasks and workers, shared by the CLI and the HTTP API."""
