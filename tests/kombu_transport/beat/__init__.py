"""Tests of `kombu_transport.beat`."""
