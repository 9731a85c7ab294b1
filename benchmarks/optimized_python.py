"""Switches a benchmark to an optimized Python build if the current one is not optimized.

The process re-executes its command with another interpreter of the same version and the same
packages. Nodes and workers are started with `sys.executable`, so they use that interpreter too.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from broker.cli.node import python_build
from tests.support.cluster import ROOT

FOLDER = ROOT / "build" / "optimized-python"
ADDED = ROOT / "build" / "optimized-python-packages"
"""Directory for packages that only the other interpreter needs; kept so that pip runs once."""
PLACES = os.pathsep.join(("/usr/bin", "/usr/local/bin", "/opt/homebrew/bin"))
_IS_SLOW = f"import runpy; exit(runpy.run_path({python_build.__file__!r})['is_slow_here']())"


def find_optimized() -> str | None:
    """Find an optimized Python of the same version, so that compiled packages still work."""
    found = shutil.which(f"python{sys.version_info[0]}.{sys.version_info[1]}", path=PLACES)
    if found is None or subprocess.run([found, "-c", _IS_SLOW], check=False).returncode:
        return None
    return found


def missing_requirements(version: str, places: list[str]) -> list[str]:
    """Return the missing requirements of the packages in `places` under Python `version`.

    For example, `redis` needs `async-timeout` up to Python 3.11.2, which Debian 12 ships.
    """
    packages = list(metadata.distributions(path=places))
    there = {canonicalize_name(package.name) for package in packages}
    texts = {text for package in packages for text in package.requires or ()}
    return sorted(
        f"{needed.name}{needed.specifier}"
        for needed in (Requirement(text) for text in texts if "python_full_version" in text)
        if canonicalize_name(needed.name) not in there
        and needed.marker is not None
        and needed.marker.evaluate({"python_full_version": version, "extra": ""})
    )


def _add_lacking(python: str) -> None:
    asked = [python, "-c", "import platform; print(platform.python_version())"]
    if needed := missing_requirements(
        subprocess.check_output(asked, text=True).strip(), _borrowed()
    ):
        print(f"{python} also needs {' '.join(needed)}: pip installs it into {ADDED}", flush=True)
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, "--target", str(ADDED), *needed], check=False)


def _borrowed() -> list[str]:
    return [*(each for each in sys.path if Path(each).name == "site-packages"), str(ADDED)]


def environment_of(python: str, folder: Path) -> str:
    """Create a virtual environment that shares this one's packages, and return its Python."""
    shutil.rmtree(folder, ignore_errors=True)
    subprocess.run([python, "-m", "venv", "--without-pip", str(folder)], check=True)
    (packages,) = folder.glob("lib/python*/site-packages")
    (packages / "borrowed.pth").write_text(
        "".join(f"import site; site.addsitedir({each!r})\n" for each in _borrowed())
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
    _add_lacking(python)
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
