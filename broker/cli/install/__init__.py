"""The `raftmq install` command."""
