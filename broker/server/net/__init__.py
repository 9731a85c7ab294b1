"""A node's TCP listeners and connections, with ZeroMQ's wire protocol, TLS and peer authentication.

Start with `transport.py`, which owns the client and peer ports.
"""
