"""Decides which outcome counts if a run has crashed, was cut off or ran beside its redelivery.

Start with `decision.py`, the pure rule. `worker.finalizing` carries out its plans.

    facts              the vocabulary: what is known, what can be read, and the steps of a plan
    claims             the compare-and-set with which one of two concurrent runs wins
    late_runs          makes each run claim its outcome, and stops the run that has lost
    deduplicated_runs  completes a redelivered success that Celery's own setting skips
    soft_limits        keeps a soft time limit from interrupting a chord or errbacks
    unsent_steps       fails the later steps of a workflow, which a failure keeps from being sent
    unstarted_bodies   fails a run that returned a coroutine or generator without running it
"""
