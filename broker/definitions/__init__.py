"""Imports RaftMQ and RabbitMQ definitions files, and exports them in RaftMQ's format.

Start with `file_format.py`.
"""
