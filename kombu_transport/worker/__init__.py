"""Celery worker extensions that give every task a final state and a task history entry.

Start with `startup.py`, which installs everything, and then `execution/`. Each row imports only
from the rows below it:

    startup, patches     the main bootstep, and the wrappers around Celery's methods
    bootsteps/           additions to the startup, such as a thread for beat
    execution/           receives a task, and follows its run to the end
    finalizing/          gives a final state to a task that could not store its own
    failures/            counts crashes, and keeps failed tasks as dead letters
    monitoring/          status reports, hung tasks and an operator's requests
    canvas/              sends the next steps of chains and chords
    scoped_runs          enters the tenant's context around a run
    outcome/             decides which outcome counts after a crash or a redelivery
    deploys/             declines calls that this code cannot run, and checkpoints long tasks
    recording/           the result and the history row of a run
    settlement           acknowledges or rejects the message
    revocations          keeps a revoked task from starting
    cancellation, hold   what a running task uses: `is_cancelled` and `Hold`

`step_keys`, `degradation` and `delayed_calls` are helpers for all of these.

Workers on other brokers also import `startup`, so no `__init__.py` here may import anything.
"""
