"""What a Celery message means: the rules that nodes, clients and workers share, without I/O.

Start with `headers.py`. `status.py` derives the status of a task that all interfaces show.
"""
