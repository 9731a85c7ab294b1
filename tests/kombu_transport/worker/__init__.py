"""Tests of `kombu_transport.worker`."""
