"""Stores the logs and checkpoints of all of a node's Raft groups in one LMDB environment.

Start with `store.py`, which commits a batch of writes with one fsync; small batches go through
`journal.py`. `scrub.py` and `verify.py` find damaged records, and `repair.py` replaces them.
"""
