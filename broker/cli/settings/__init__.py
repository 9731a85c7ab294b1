"""Parsing of settings from options, environment variables and `.env` files."""
