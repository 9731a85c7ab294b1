"""Creation, verification and restoration of backups. The commands are in `broker.cli`."""
