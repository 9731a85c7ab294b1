"""Django migrations for the outbox table."""
