"""Actions on Celery's tasks and workers, shared by the command line and the HTTP API."""
