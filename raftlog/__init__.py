"""The Raft consensus algorithm, without sockets or clocks, and its on-disk log in `store/`.

Start with `node.py`, which takes events and returns the work to do. `raft.py` has elections and the
follower's side, `leader.py` replicates and commits entries, and `membership.py` changes the voters.
"""
