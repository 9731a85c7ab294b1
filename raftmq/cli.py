"""The entry point of the `raftmq` command."""

import sys


def main() -> None:
    """Run the CLI. Exit with a short error if another `broker` module shadows RaftMQ's."""
    try:
        from broker.cli import main as run
    except ImportError:
        from kombu_transport.name_collision import collision_message

        message = collision_message()
        if message is None:
            raise
        print(f"raftmq: {message}", file=sys.stderr)
        sys.exit(2)
    run()
