"""Fault injection runs and their report (`make evidence`).

tasks.py      runs Celery tasks while nodes, workers, connections and disks fail
workloads.py  the workloads: these tasks, those of `tests.chaos`, and the simulation
page.py       generates docs/internals/fault-injection.md and a sample history
"""
