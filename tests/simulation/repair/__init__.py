"""Simulation of a cluster that repairs itself after faults of its disks."""
