"""Test support for applications: pytest fixtures backed by a fast-starting node."""
