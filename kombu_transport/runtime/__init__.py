"""The state of the current process: its sessions, its tenant and whether it is shutting down."""
