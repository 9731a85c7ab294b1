"""Extends Celery's workers, so that every task reaches a final state and a row in the history.

    startup     the bootstep that adds everything below to a worker
    consumer    receives messages, and passes those that must not run to the finalizer
    request     reports when a run starts and how it finishes
    finalizer   stores the final state of a task that cannot store its own

Workers of other brokers import `startup` too, so this file must not import anything.
"""
