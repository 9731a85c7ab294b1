"""Prints the documented names, which `make docs` saves as tests/upgrade/documented-names.txt."""

from docgen.names import commands, python_names, services

print(*sorted({*commands.lines(), *python_names.lines(), *services.lines()}), sep="\n")
