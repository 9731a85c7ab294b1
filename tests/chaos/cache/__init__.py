"""Chaos test of the cache on a real cluster, with the faults of `tests.chaos.faults`.

caller.py     a process whose threads read and write a few keys and log every call
run.py        runs nodes, callers and faults, then checks the logged calls
report.py     the summary of a run

The checker is `tests/chaos/histories/call_search.py`.
"""
