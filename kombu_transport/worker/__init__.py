"""Celery worker extensions that give every task a final state and a task history entry.

    startup     the bootstep that installs the modules below in a worker
    consumer    receives messages, and sends those that must not run to the finalizer
    request     reports the start and outcome of each run
    finalizer   stores a final state for tasks that cannot store their own

Workers on other brokers also import `startup`, so this file must not import anything.
"""
