"""Print the public API of the importable RaftMQ version, one sorted line per item.

Usage:
    python tests/upgrade/surface > FILE
"""

import commands  # first, to record Celery's options before the plugin adds its own
import python_names
import services


def main() -> None:
    found = {*commands.lines(), *python_names.lines(), *services.lines()}
    print(*sorted(found), sep="\n")


if __name__ == "__main__":
    main()
