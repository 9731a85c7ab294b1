"""Tests of `kombu_transport.results`."""
