"""Tests of `kombu_transport.django_support`."""
