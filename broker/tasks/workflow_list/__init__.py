"""Finds open and failed workflows, and selects the steps that a retry of one sends again.

Start with `finder.py` for the open ones, or `retry.py`.
"""
