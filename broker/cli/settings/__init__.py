"""Parses settings from options, environment variables and `.env` files."""
