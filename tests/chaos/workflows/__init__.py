"""Runs random Celery workflows under faults, and checks that a fault repeats only what it hit.

plan.py        a workflow, with the ending and the fault of each run of its tasks
generator.py   derives the plans from a seed
celery_bugs.py the canvases that it leaves out
canvas.py      turns a plan into Celery's signatures
app.py         the workers' tasks, which follow the plan, record events and cause its faults
settings.py    what the workers share with the test's process
deployment.py  the nodes, proxies and workers
faults.py      the faults that come from outside a task
resends.py     the deliberate ways to send a workflow again
losses.py      the kept tasks, and the operator who retries them
owners.py      the application that watches and cancels each workflow
history.py     the recorded events
scopes.py      the errbacks that each step's failure calls
model.py       which tasks must and may run, with which arguments and results
statuses.py    what a watch must report
cancellations.py what must not happen after `cancel()`
judge.py       the three above, and the rules for single messages
run.py         sends the workflows, waits for them and reports
options.py     the options of a run
"""
