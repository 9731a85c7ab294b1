"""Formats, parses, searches and redacts text. Does no I/O."""
