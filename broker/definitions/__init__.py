"""Reads and writes definition files, in RaftMQ's and in RabbitMQ's format."""
