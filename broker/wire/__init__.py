"""The structs that clients and nodes exchange and that the log stores, with one module per topic.

Start with `base.py`. `broker.protocol` assembles the client protocol, `commands.py` the log's
commands, and `peers.py` the protocol between nodes. `placement.py` hashes names to shards.
Released clients and stored logs depend on every tag and field; see docs/internals/protocol.md.
"""
