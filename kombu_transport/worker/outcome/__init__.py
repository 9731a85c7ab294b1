"""Decides which outcome a run has had, if its worker or process could not report it.

    facts       the vocabulary: what is known, what can be read, and the steps of a plan
    decision    the pure functions that turn facts into a plan
    evidence    gathers the facts, and carries out the reads
    reasons     the outcome that a task gets if it has no other
    claims      the compare-and-set with which one of two concurrent runs wins
    calls       the keys of the step IDs, which make it safe to carry out a plan again

`worker.finalizer` carries out the plan.
"""
