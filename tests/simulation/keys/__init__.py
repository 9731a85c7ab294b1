"""Simulation level for fairness keys, concurrency limits and rate limits."""
