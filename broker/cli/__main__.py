"""Entry point for `python -m broker.cli`, which is equivalent to `raftmq`."""

from broker.cli import main

if __name__ == "__main__":
    main()
