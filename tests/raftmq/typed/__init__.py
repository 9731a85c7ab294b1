"""A sample application for type checkers; see ../test_types.py."""
