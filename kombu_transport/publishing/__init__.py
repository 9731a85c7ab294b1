"""Publishing: batches, retries, and the headers of a task's message."""
