"""Reads periodic tasks and the outcomes of their runs. The scheduler is `kombu_transport.beat`.

Start with `reader.py`. `overdue.py` and `failed_jobs.py` find what the health checks report.
"""
