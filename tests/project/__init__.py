"""Tests of the repository: its manual, packaging, deployment files, layout and test suites."""
