"""docs/internals/testing.md describes these folders, and which command runs which tests."""
