"""Simulation level for unique tasks."""
