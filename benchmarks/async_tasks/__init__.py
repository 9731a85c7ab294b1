"""The benchmark of `async def` tasks, and its soak test."""
