"""A model checker for the cache coherence protocol.

It explores every interleaving of a few sessions, their directory, its successor and an unreliable
network.

    plan.py       scenarios, and the protocol rules that can be disabled one at a time
    world.py      the immutable global state
    session.py    session transitions, driven by `coherence.STEPS`
    directory.py  shard leader transitions, driven by `coherence.KEY_STEPS`
    log.py        log entries and leader changes
    normalization.py   normalization of equivalent states
    checks.py     invariants
    walk.py       breadth-first search and the liveness check
"""
