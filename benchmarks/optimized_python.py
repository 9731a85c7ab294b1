"""Switches a benchmark to an optimized Python build if the current one is not optimized.

The process re-executes its command with another interpreter of the same version and the same
packages. Nodes and workers are started with `sys.executable`, so they use that interpreter too.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

from broker.cli.node import python_build
from tests.support.cluster import ROOT

FOLDER = ROOT / "build" / "optimized-python"
PLACES = os.pathsep.join(("/usr/bin", "/usr/local/bin", "/opt/homebrew/bin"))
_IS_SLOW = f"import runpy; exit(runpy.run_path({python_build.__file__!r})['is_slow_here']())"


def find_optimized() -> str | None:
    """Find an optimized Python of the same version, so that compiled packages still work."""
    found = shutil.which(f"python{sys.version_info[0]}.{sys.version_info[1]}", path=PLACES)
    if found is None or subprocess.run([found, "-c", _IS_SLOW], check=False).returncode:
        return None
    return found


def environment_of(python: str, folder: Path) -> str:
    """Create a virtual environment that shares this one's packages, and return its Python."""
    shutil.rmtree(folder, ignore_errors=True)
    subprocess.run([python, "-m", "venv", "--without-pip", str(folder)], check=True)
    (packages,) = folder.glob("lib/python*/site-packages")
    borrowed = [each for each in sys.path if Path(each).name == "site-packages"]
    (packages / "borrowed.pth").write_text(
        "".join(f"import site; site.addsitedir({each!r})\n" for each in borrowed)
    )
    return str(folder / "bin" / "python")


def run_optimized() -> None:
    """Re-execute this process with an optimized Python, if necessary and available."""
    if not python_build.is_slow_here():
        return
    python = find_optimized()
    if python is None:
        print(python_build.SLOW, file=sys.stderr)
        return
    python = environment_of(python, FOLDER)
    os.execv(python, [python, *sys.orig_argv[1:]])


def check_same_python(pids: Iterable[int]) -> None:
    """Assert that the given processes run the same Python executable as this one."""
    own = Path("/proc/self/exe").resolve()
    for pid in pids:
        other = Path(f"/proc/{pid}/exe").resolve()
        assert other == own, f"process {pid} runs {other}, and this one {own}"


def describe_python() -> str:
    """Describe the Python version and whether the build is optimized."""
    version = ".".join(map(str, sys.version_info[:3]))
    return f"Python {version} {'without' if python_build.is_slow_here() else 'with'} optimization"
