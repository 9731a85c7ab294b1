"""Transport options, and the rules for settings that behave differently with RaftMQ."""
