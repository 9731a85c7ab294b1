"""Copies a shard to a replica that is too far behind to catch up from the log.

Start with `incoming_snapshot.py`, which has the steps of one transfer. The replica pulls the parts
with `receiver.py`, and the leader serves them with `sender.py`.
"""
