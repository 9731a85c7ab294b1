"""A chaos workload that uses all task features together, to find bugs where they meet."""
