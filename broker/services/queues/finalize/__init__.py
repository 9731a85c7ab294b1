"""Gives a final state to tasks that will not run, such as expired, purged or lost tasks.

Start with `pending.py`, which keeps them until `delivery.py` has passed them to a worker. The
worker's side is `kombu_transport.worker.finalizing`.
"""
