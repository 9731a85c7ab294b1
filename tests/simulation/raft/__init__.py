"""Simulation level for one Raft group: the real `RawNode` in virtual time that skips idle ticks."""
