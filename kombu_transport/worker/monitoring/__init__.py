"""What operators see of a worker, and what they can ask of it.

Start with `report.py`, the periodic status report. `task_monitor.py` detects hung tasks and serves
an operator's requests, with `stacks.py` for a stack and `remote_control.py` for the other commands.
"""
