"""Shared support for the simulation levels with leases: clock drift and suspended clients."""
