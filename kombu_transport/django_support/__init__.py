"""The parts of the Django cache and task backends, and the import from django-celery-beat.

Django settings name `django_cache`, `django_tasks`, `outbox` and `together` by path, so those
modules are one level up.
"""
