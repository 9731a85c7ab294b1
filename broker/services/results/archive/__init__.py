"""The result archive, which moves old results to immutable blocks in the shard's log.

The leader archives in-memory results with a `ResultsSeal` command, which gives each result a slot
in a new block. A result stays there until it expires or is evicted. Before a command changes an
archived result, a `ResultRecall` command moves the result back to memory.

A key is never both in memory and in a block, so `apply` never reads a block, and no tombstones are
needed in memory. Blocks are stored like message bodies, so snapshots, backups and repair copy them.

    blocks.py     the replicated list of blocks
    pages.py      the storage format of a block's values
    index.py      the index from key to block, which each node derives from the blocks
    sealing.py    construction of the next block on the leader
    archiver.py   integration with a shard's commands and queries
    erasure.py    offline removal of dead values from the blocks
"""
