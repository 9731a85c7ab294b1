"""Settings from options, environment variables and `.env` files."""
