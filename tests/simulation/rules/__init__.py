"""Simulation level that exercises all queue features and the result store."""
