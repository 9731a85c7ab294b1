"""A node's part in `raftmq node recover --in-place`; see `broker.backup.in_place`.

Start with `requests.py`.
"""
