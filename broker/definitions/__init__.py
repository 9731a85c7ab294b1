"""Imports RaftMQ and RabbitMQ definitions files, and exports them in RaftMQ's format."""
