"""Compact containers for the state machines, which hold millions of IDs without an object for each.

Most of them build on `sorted_ids.py`.
"""
