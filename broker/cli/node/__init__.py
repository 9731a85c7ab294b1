"""`raftmq node`: runs a node, and maintains the data directory of a stopped one."""
