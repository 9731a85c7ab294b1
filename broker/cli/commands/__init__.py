"""The commands that work with a running cluster, one module per command or group."""
