"""Entry point for `python -m broker.cli`, which is equivalent to `raftmq`."""

from __future__ import annotations

from broker.cli import main

if __name__ == "__main__":
    main()
