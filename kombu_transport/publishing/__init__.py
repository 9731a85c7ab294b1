"""What happens between `delay()` and `kombu_transport.channel`: deadlines, retries and headers.

Start with `task_call.py`, which follows one call across its attempts. `groups.py` batches the
members of a group, and `steps.py` gives the messages that a task sends their step IDs.
"""
