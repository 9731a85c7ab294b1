"""The conformance matrix: every way in which a task can finish, in every kind of worker."""
