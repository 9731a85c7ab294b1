"""`raftmq dev` and `raftmq demo`: a whole cluster on this machine."""
