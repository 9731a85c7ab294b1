"""Tests of `async_task`."""
