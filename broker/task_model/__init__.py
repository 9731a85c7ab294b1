"""What a Celery message means: the rules that nodes, clients and workers share, without I/O."""
