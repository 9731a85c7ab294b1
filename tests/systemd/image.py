"""Builds the machines' root file system: the host's distribution, and a wheel in /opt/raftmq."""

import fcntl
import hashlib
import os
import platform
import shutil
import subprocess
import sys
import tempfile
import tomllib
from contextlib import contextmanager, suppress
from pathlib import Path

CACHE = Path("/var/cache/raftmq-test-systemd")
PACKAGES = "systemd,systemd-sysv,dbus,python3,iproute2,procps,strace"
TOOLS = {
    "systemd-nspawn": "systemd-container",
    "debootstrap": "debootstrap",
    "ip": "iproute2",
    "git": "git",
}
PIP = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check")


class SetupError(Exception):
    """The host cannot build or boot the machines."""


def run_on_host(*command):
    done = subprocess.run(command, capture_output=True, text=True, umask=0o022)
    if done.returncode:
        output = (done.stdout + done.stderr)[-3000:]
        raise SetupError(f"`{' '.join(map(str, command))}` failed:\n{output}")
    return done.stdout


def check_prerequisites():
    if not shutil.which("apt-get"):
        raise SetupError("the systemd tests need Debian, from whose packages they build machines")
    if os.geteuid() != 0:
        raise SetupError("the systemd tests boot containers, so run them as root")
    if missing := [package for tool, package in TOOLS.items() if not shutil.which(tool)]:
        raise SetupError(f"the systemd tests need more tools: apt-get install {' '.join(missing)}")


@contextmanager
def built_image(checkout):
    """Yield a root file system with the checkout's code, including uncommitted changes."""
    check_prerequisites()
    CACHE.mkdir(mode=0o700, exist_ok=True)
    with _run_directory() as directory:
        wheel = build_wheel(checkout, Path(directory))
        release = platform.freedesktop_os_release()["VERSION_CODENAME"]
        base = _cached("base", release + PACKAGES, lambda root: _bootstrap(release, root))
        dependencies = _cached(
            "dependencies",
            base.name + sys.version + _requirements(checkout),
            lambda root: _install_dependencies(base, wheel, root),
        )
        root = Path(directory, "root")
        run_on_host("cp", "--archive", "--link", dependencies, root)
        _install(wheel, root)
        yield root


@contextmanager
def _run_directory():
    """Yield a temporary directory. If no other run is active, delete those of killed runs."""
    runs = CACHE / "runs"
    with runs.with_suffix(".lock").open("w") as lock:
        with suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(runs, ignore_errors=True)
        fcntl.flock(lock, fcntl.LOCK_SH)
        runs.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=runs) as directory:
            yield directory


def _cached(kind, inputs, build):
    path = CACHE / f"{kind}-{hashlib.sha256(inputs.encode()).hexdigest()[:12]}"
    with path.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            partial = path.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)
            build(partial)
            partial.rename(path)
    return path


def _bootstrap(release, root):
    query = ("apt-get", "indextargets", "--format", "$(REPO_URI)")
    mirrors = run_on_host(*query, f"Codename: {release}", "Origin: Debian").split()
    if not mirrors:
        raise SetupError(f"apt lists no Debian mirror for {release}; on Debian, run apt-get update")
    # The namespace discards debootstrap's mounts, even if it is interrupted.
    command = ("unshare", "--mount", "debootstrap", "--variant=minbase", f"--include={PACKAGES}")
    run_on_host(*command, release, root, mirrors[0])


def _requirements(checkout):
    project = tomllib.loads((checkout / "pyproject.toml").read_text())["project"]
    return " ".join(project["dependencies"] + project["optional-dependencies"]["server"])


def build_wheel(checkout, directory):
    """Build from a copy, because setuptools writes to the source tree."""
    source = directory / "source"
    git = ("git", "-c", f"safe.directory={checkout}", "-C", checkout)
    for name in run_on_host(*git, "ls-files", "-zco", "--exclude-standard", ":!tests").split("\0"):
        if (checkout / name).is_file():
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(checkout / name, source / name)
    run_on_host(*PIP, "wheel", "--no-deps", "--no-build-isolation", "-w", directory, source)
    return next(directory.glob("*.whl"))


def _install_dependencies(base, wheel, root):
    run_on_host("cp", "--archive", "--link", base, root)
    # The distribution's Python is too old, so the host's must be relocatable, as uv's is.
    prefix = Path(sys.base_prefix).resolve()
    run_on_host("cp", "--archive", prefix, root / "opt" / "host-python")
    _run_in(root, "mkdir", "--parents", prefix.parent)
    _run_in(root, "ln", "--symbolic", "/opt/host-python", prefix)  # where it seeks time zones
    options = ("--only-binary=:all:", "--dest", root / "wheels")
    run_on_host(*PIP, "download", *options, f"{wheel}[server]")
    _run_in(root, "/opt/host-python/bin/python3", "-m", "venv", "/opt/raftmq")
    _install(wheel, root)
    _run_in(root, "/opt/raftmq/bin/pip", "uninstall", "--yes", "raftmq")


def _install(wheel, root):
    (root / "wheels").mkdir(exist_ok=True)
    shutil.copy(wheel, root / "wheels")
    options = ("--no-index", "--find-links=/wheels")
    _run_in(root, "/opt/raftmq/bin/pip", "install", *options, f"/wheels/{wheel.name}[server]")
    shutil.rmtree(root / "wheels")


def _run_in(root, *command):
    return run_on_host("chroot", root, "/usr/bin/env", "-i", "PATH=/usr/bin", *command)


if __name__ == "__main__":
    try:
        check_prerequisites()
    except SetupError as error:
        sys.exit(f"error: {error}")
