"""`client.tasks`: the requests for the task history and statistics. Start with `calls.py`.

The tools that combine them are in `broker.tasks`.
"""
