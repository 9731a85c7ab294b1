"""The client's side of distributed locks, semaphores and leader elections.

Start with `lock.py`, the public classes. `requests.py` tracks requests until they are granted, and
`leases.py` renews the leases that keep locks alive.
"""
