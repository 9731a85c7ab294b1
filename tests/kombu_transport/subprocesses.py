"""A subprocess that tests control through lines on its standard input and output."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.cluster import die_with_parent, python_environment


class LineProcess:
    """A line-oriented subprocess. Create one with `line_process()`."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def send_line(self, line: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{line}\n")
        self.process.stdin.flush()

    def read_line(self) -> str:
        """Return the next line of output."""
        assert self.process.stdout is not None
        return self.process.stdout.readline().rstrip("\n")

    def request(self, line: str) -> str:
        """Send a line and return the response line."""
        self.send_line(line)
        return self.read_line()


@contextmanager
def line_process(program: str, *arguments: str, **environment: str) -> Iterator[LineProcess]:
    """Run `program`, which must print "ready" first and exit with status 0 at end of input."""
    with subprocess.Popen(
        [sys.executable, "-c", program, *arguments],
        env=python_environment(**environment),
        preexec_fn=die_with_parent,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        party = LineProcess(process)
        assert party.read_line() == "ready"
        yield party
        assert process.stdin is not None
        process.stdin.close()
        assert process.wait(20) == 0
