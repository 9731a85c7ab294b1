"""A warning for Python builds without optimizations, which pyenv produces by default.

deploy/find_python.sh runs this file before anything is installed, so it has no dependencies.
"""

import shlex
import sys
import sysconfig

SLOW = (
    "this Python was built without optimization, which makes nodes and clients slower. "
    "Use your system's Python, or build one with --enable-optimizations"
)


def is_slow(arguments: str | None) -> bool:
    """Return whether Python was built without optimizations.

    A build with the prefix /usr comes from a Linux distribution, which may optimize it by other
    means.

    Args:
        arguments: The options passed to `configure`. None on Windows, where all builds are
            optimized.
    """
    if arguments is None:
        return False
    given = shlex.split(arguments.replace("''", "' '"))  # conda-forge's builds omit the spaces
    return "--enable-optimizations" not in given and "--prefix=/usr" not in given


def is_slow_here() -> bool:
    """Return whether the running interpreter was built without optimizations."""
    return is_slow(sysconfig.get_config_var("CONFIG_ARGS"))


def warn_if_unoptimized(*, err: bool = False) -> None:
    """Print a warning if the interpreter is unoptimized, to stderr if `err` is true."""
    if is_slow_here():
        print(f"{sys.base_prefix}: {SLOW}", file=sys.stderr if err else sys.stdout, flush=True)
