"""Continues a workflow after one of its tasks has ended, despite outages and crashes.

Start with `follow_ups.py`, which sends a task's successors, errbacks and retry reliably. The other
modules count a chord's parts in other result backends; `kombu_transport.results.chords` does it in
RaftMQ's. `late_parts.py` repairs a chord whose lost part has finished after all.
"""
