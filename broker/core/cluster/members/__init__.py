"""Cluster membership: which nodes belong, and which of them hold each shard's replicas.

Start with `changes.py`, which handles an operator's request to add, remove or drain a node.
`placement.py` derives where replicas belong, and `rebalance.py` moves them. `join_requests.py`
and `rebuilds.py` admit a new or emptied node, and `stand_ins.py` covers for an absent one.
"""
