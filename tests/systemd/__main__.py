"""Boots machines for manual tests, and removes them on Ctrl-C or SIGTERM.

`DIRECTORY/NAME COMMAND` runs a shell command on a machine, and `DIRECTORY/NAME` opens a shell.
"""

import argparse
import signal
import sys
from contextlib import ExitStack, closing
from pathlib import Path

from tests.systemd.image import SetupError, built_image
from tests.systemd.machines import ADDRESSES, Network


def main():
    parser = argparse.ArgumentParser("python -m tests.systemd", description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("names", nargs="+", choices=list(ADDRESSES))
    parser.add_argument("--checkout", type=Path, default=Path(__file__).parents[2])
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        image = stack.enter_context(built_image(options.checkout.resolve()))
        network = stack.enter_context(closing(Network(image)))
        options.directory.mkdir(exist_ok=True)
        for machine in network.boot(*set(options.names)):
            script = options.directory / machine.name
            with script.open("x") as file:
                file.write(f"#!/bin/sh{machine.entry_script}")
            stack.callback(script.unlink, missing_ok=True)
            script.chmod(0o700)
        print(f"ready; try: {script.resolve()} systemctl status", flush=True)
        signal.pause()


if __name__ == "__main__":
    try:
        main()
    except (SetupError, OSError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        pass
