"""Transport options, and the rules for settings that behave differently with RaftMQ.

Start with `options.py`, or with the table in `rules.py`.
"""
