"""Measures how the cost of each operation depends on the amount of stored data."""
