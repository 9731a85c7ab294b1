"""Benchmarks (`make bench`). They report measurements and never fail for being slow."""
