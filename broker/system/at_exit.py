"""Calls functions when the interpreter ends, after the functions of the program itself.

`atexit` calls the function first that was registered last. Sessions are opened late, so `atexit`
would close them before it calls the program's own functions, which may still want to publish. So
`run_exit_functions` must be registered early. `kombu_transport.register` does that when Kombu is
imported; for a program without Kombu, this module does it.
"""

from __future__ import annotations

import atexit
import sys
from contextlib import ExitStack

_functions = ExitStack()
at_exit = _functions.callback
"""Register a function. The last one is called first, and each is called even if another fails."""

run_exit_functions = _functions.close

if "kombu_transport.register" not in sys.modules:
    atexit.register(run_exit_functions)
