"""The replicated state of shard 0, which every node has: topology, sessions, users and nodes.

Start with `machine.py`. `topology.py` declares exchanges, queues and bindings, `routing.py` selects
the queues for a routing key, and `policies.py` applies settings by name.
"""
