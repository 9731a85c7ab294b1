"""Locust load tests for a running cluster."""
