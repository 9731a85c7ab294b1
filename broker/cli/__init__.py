"""The `raftmq` command-line interface.

`root.py` lists the top-level commands and contains the entry point. Commands for a running cluster
are in `commands/`, and many of them are generated from `broker.actions`. `node/` runs a node and
maintains its data directory, and `dev/` runs a local cluster.

Settings are taken from these sources, in order of precedence: the command line, environment
variables that start with RAFTMQ_, a `.env` file in the working directory, and the defaults.
"""

from broker.cli.root import cli, main

__all__ = ["cli", "main"]
