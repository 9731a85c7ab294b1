"""Shows what has happened to a task, a group or a whole workflow, and what it is waiting for.

`history.py` and `queues.py` read runs and messages as traces. `builder.py` makes one task's
timeline of them. `reader.py` collects those of a workflow, which `graph.py` connects, `verdict.py`
judges and `layout.py` arranges in stages.
"""
