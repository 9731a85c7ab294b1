"""Integrations with Django, Flower and OpenTelemetry."""
