"""Lists and counts unfinished tasks by reading the queues, without any replicated state.

Start with `scan.py`.
"""
