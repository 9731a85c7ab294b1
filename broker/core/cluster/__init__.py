"""A node's dealings with the other nodes. Start with `cluster.py`, which holds the shared state.

    Leaders     `leadership` starts serving a shard, `election_order` ranks the candidates, and
                `handover` transfers leadership before a node stops
    Links       `peers` has each peer's state, and `detours` relays around a broken link
    Space       `pressure` rates free disk and memory, and `standing_aside` takes a full node out
    Integrity   `replica_audit` compares replicas; `fork_check` and `write_counts` detect old data
    Upgrades    `versions` decides the feature level

`members/` adds, removes and rebuilds nodes, and `snapshots/` copies a shard to a lagging replica.
"""
