"""The functions and task classes that a Celery application calls. The package exports them."""
