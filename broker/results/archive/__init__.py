"""Keeps old results on disk, in immutable blocks in the shard's log.

    in memory --`ResultsSeal`, by the leader--> a slot of a block --expired or evicted--> gone
        ^                                              |
        +--`ResultRecall`, before a command changes it-+

Each key is in only one of these places, so `apply` never reads a block, and nothing in memory has
to hide an older value. Blocks are bodies like any other: snapshots, backups and repair copy them.

    blocks.py     the replicated list of blocks
    pages.py      how a block stores its values
    index.py      finds a key's block; each node derives it from the blocks
    sealing.py    the leader builds the next block
    archiver.py   connects these to a shard's commands and questions
"""
