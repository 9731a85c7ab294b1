"""The task history: a row for each finished run, statistics by task name, and the known workers.

Start with `machine.py`. `history.py` stores the rows and `blocks.py` compresses them, `search.py`
finds runs, and `retention.py` deletes old ones. `statistics.py` counts runs, and `trends.py` and
`crash_suspects.py` derive what the health checks need.
"""
