"""Helpers for the operating system and the interpreter: threads, DNS, files and arguments."""
