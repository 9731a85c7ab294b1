"""The features of a node. They build on `broker.core`, do no I/O, and do not import each other.

    queues    messages, from their publish to their acknowledgement
    history   finished runs of tasks, their statistics, and workers
    results   task results and chords
    locks     distributed locks
    cache     the distributed cache

In each, start with `machine.py`, the replicated state. `routes.py` validates a client's operation
and picks its shard, and `service.py` does the work of a node or a leader.
"""
