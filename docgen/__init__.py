"""Generates the reference pages (`make docs`) and the documentation site (`make site`)."""
