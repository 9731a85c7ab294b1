"""Retries and erases tasks, and predicts the effects of doing so. Start with `retry.py`."""
