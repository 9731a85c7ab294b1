"""Creates, verifies and restores backups. The commands are in `broker.cli`."""
