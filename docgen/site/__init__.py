"""The documentation site, which `make site` builds from the manual and the docstrings."""
