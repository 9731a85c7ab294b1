"""Keys and their limits in a whole cluster under faults."""
