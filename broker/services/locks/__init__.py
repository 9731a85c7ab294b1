"""Distributed locks and semaphores with fencing tokens. The client's side is `broker.client.locks`.

Start with `transitions.py`, the state table. `requests.py` executes commands, `grants.py` picks the
next owner, `leases.py` expires unrenewed leases, and `deadlocks.py` finds cycles.
"""
