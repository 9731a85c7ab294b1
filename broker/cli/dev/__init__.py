"""The `raftmq dev` and `raftmq demo` commands, which run a whole cluster locally."""
