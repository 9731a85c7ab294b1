"""Tests of `kombu_transport.app`."""
