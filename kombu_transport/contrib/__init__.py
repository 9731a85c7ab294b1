"""Support for other libraries: Django, Flower and OpenTelemetry."""
