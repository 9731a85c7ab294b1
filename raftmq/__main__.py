"""Entry point for `python -m raftmq`, which is equivalent to `raftmq`."""

from raftmq.cli import main

if __name__ == "__main__":
    main()
