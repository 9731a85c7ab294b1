"""Tests of `kombu_transport.contrib`."""
