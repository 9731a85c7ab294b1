"""The state of the current process: its sessions, its tenant and whether it is shutting down.

Producers, workers and pool processes all use it. Start with `client.py` and `link.py` for the
sessions, `async_runs.py` for async tasks, or `run_states.py` for the states of a delivery.
"""
