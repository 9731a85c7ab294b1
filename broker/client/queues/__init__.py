"""The client's side of queues: publishing, consuming and managing messages.

Start with `calls.py` for publishing, or `consuming.py` for deliveries and acknowledgements.
`prefetch.py` enforces the prefetch limit, and `read_ahead.py` decides when to exceed it.
"""
