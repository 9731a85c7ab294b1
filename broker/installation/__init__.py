"""Sets up secured nodes from a cluster file, by writing the settings that an operator would.

Start with `plan.py`, which decides what `raftmq install` writes.
"""
