"""The task list: unfinished tasks from the queues, and finished runs from the history."""
