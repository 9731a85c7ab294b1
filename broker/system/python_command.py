"""Builds the command line that runs one of RaftMQ's modules in a new interpreter."""

import sys
from pathlib import Path

_BOOTSTRAP = (
    "import sys; root, module = sys.argv[1:3]; del sys.argv[1:3]; "
    "path = [entry for entry in sys.path if entry]; "
    "sys.path[:] = path if root in path else [root, *path]; "
    "import runpy; runpy.run_module(module, run_name='__main__', alter_sys=True)"
)


def python_command(module: str, *arguments: str) -> list[str]:
    """Return the equivalent of `python -m MODULE ARGUMENTS` that ignores the working directory.

    With `-m`, a module named `broker` in the working directory would shadow this package. With
    `-P`, the package would be found only if it is installed.
    """
    root = str(Path(__file__).parents[2])
    # runpy warns if a package has already imported the module, which is harmless here.
    options = ["-W", "ignore::RuntimeWarning:runpy", "-c", _BOOTSTRAP]
    return [sys.executable, *options, root, module, *arguments]
