"""Chaos tests: kill -9 and SIGSTOP the nodes and lock clients of a real cluster.

__main__.py    runs nodes, lockers and faults (faults.py), then prints a report (report.py)
locker.py      a process with several clients whose traffic is logged (log.py)
resource.py    the register that the locks protect; it rejects stale fencing tokens
judge.py       builds a history for the checker from the logs and the register
histories/     the linearizability checkers
kept.py        reads the lost tasks that a cluster keeps
tasks/         single Celery tasks with default settings, in every pool and with each backend
workflows/     random Celery workflows under faults, judged by a model
evidence/      runs all workloads and writes their report (`make evidence`)
"""
