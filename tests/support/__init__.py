"""Helpers shared by the tests: real clusters, workers, certificates and ports."""
