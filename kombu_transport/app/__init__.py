"""Helpers and task classes for Celery applications, exported by `kombu_transport`.

Each module is one feature, as the application declares it. `settings.py` has `safe_defaults`.
"""
