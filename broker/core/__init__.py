"""The parts of a node that every service builds on. They do no I/O; `broker.server` drives them.

Each package imports only those below it:

    sessions     this node's clients and their operations
    cluster      the other nodes, and which of them hold and lead each shard
    metadata     the replicated state of shard 0
    shard        one Raft group with the state machines that apply its log
    structures   compact containers

Start with `shard/contract.py` and `sessions/service.py`, which a service implements.
"""
