"""The steps of a workflow and its verdict, which every reader of workflows shares. Does no I/O.

Start with `graph.py`, which derives the steps from runs and messages. `verdict.py` decides whether
the workflow has succeeded or failed.
"""
