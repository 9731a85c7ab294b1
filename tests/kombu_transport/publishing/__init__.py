"""Tests of `kombu_transport.publishing`."""
