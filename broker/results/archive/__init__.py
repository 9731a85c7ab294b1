"""The result archive, which moves old results to immutable blocks in the shard's log.

    in memory --`ResultsSeal` from the leader--> a slot in a block --expires or is evicted--> gone
        ^                                              |
        +--`ResultRecall`, before a command changes it-+

A key is in only one of these places, so `apply` never reads a block, and no tombstones are needed
in memory. Blocks are stored like any other body, so snapshots, backups and repair copy them.

    blocks.py     the replicated list of blocks
    pages.py      the storage format of a block's values
    index.py      the index from key to block, which each node derives from the blocks
    sealing.py    construction of the next block on the leader
    archiver.py   integration with a shard's commands and queries
"""
