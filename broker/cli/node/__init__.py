"""The `raftmq node` commands, which run a node or maintain a stopped node's data directory."""
