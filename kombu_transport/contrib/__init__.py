"""Integrations with Flower and OpenTelemetry."""
