"""Simulation level with clients that acquire locks to protect a shared resource."""
