"""One shard: a Raft group, and the state machines that apply its log.

Start with `shard.py`, which proposes and applies entries. `machine.py` dispatches each command to
its service, and `sessions.py` makes a resent one apply once. `maintenance.py` bounds the disk usage
with `checkpoints.py`, log compaction and `garbage.py`.
"""
