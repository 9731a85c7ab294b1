"""Runs cleanup functions at interpreter exit, after the application's own `atexit` handlers.

`atexit` calls handlers in reverse order of registration. Sessions are opened late, so they would be
closed before the application's handlers, which may still need to publish. `run_exit_functions` must
therefore be registered early. `kombu_transport.register` does that when Kombu is imported, and this
module does it for applications that don't use Kombu.
"""

import atexit
import sys
from contextlib import ExitStack, suppress

_functions = ExitStack()
at_exit = _functions.callback
"""Register a function to call at exit.

The functions run in reverse order of registration, and all of them run even if one fails.
"""


def run_exit_functions() -> None:
    with suppress(SystemExit):  # from a signal handler, although the process is already exiting
        _functions.close()


if "kombu_transport.register" not in sys.modules:
    atexit.register(run_exit_functions)
