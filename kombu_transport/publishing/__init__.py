"""Publishing support: batches, retries and task message headers."""
