"""Builds the distribution files for a package index from the committed tree (`make release`).

    python deploy/release.py [--home-page https://example.org/raftmq] [--into dist]

The sdist and wheel are built twice, in different directories, to verify that the build is
reproducible. Each is then installed in a fresh virtual environment outside the checkout and tested
by running the demo. A `.dev` version is built and tested in the same way, but only as a dry run.
See docs/internals/releasing.md.
"""

import argparse
import hashlib
import os
import re
import runpy
import shutil
import subprocess
import sys
import tempfile
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
REMOTE = re.compile(r"(?:https://|ssh://)?(?:[^@/]+@)?([\w.-]+\.\w+)[:/]([\w./~-]+?)(?:\.git)?/?")


def main() -> None:
    """Build, verify and smoke-test the release, then print the next step."""
    parser = argparse.ArgumentParser(prog="make release", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--home-page", default="", help="URL of the source repository")
    parser.add_argument("--into", type=Path, default=ROOT / "dist")
    given = parser.parse_args()
    number = version_to_release()
    home = given.home_page or home_page(git("config", "--get", "remote.origin.url", missing=""))
    print(f"version {number}, source at {home or 'an unknown URL, so README links are omitted'}")
    with tempfile.TemporaryDirectory(prefix="raftmq-release-") as name:
        folder = Path(name)
        tools = environment(folder / "tools", "build", "twine")
        first = build(tools, folder / "first", home, umask=0o022)
        second = build(tools, folder / "elsewhere" / "second", home, umask=0o077)
        if hashes(first) != hashes(second):
            sys.exit(f"the two builds differ: {hashes(first)} and {hashes(second)}")
        print("the two builds are identical", flush=True)
        run(tools / "twine", "check", "--strict", *first.iterdir())
        for file in sorted(first.iterdir()):
            print(f"{file.name}: installing and running the demo", flush=True)
            run(environment(folder / f"with-{file.suffix[1:]}", str(file)) / "raftmq", "demo")
        shutil.rmtree(given.into, ignore_errors=True)
        shutil.copytree(first, given.into)
    print(f"\nfiles in {given.into} (SHA-256):")
    for name, sum in hashes(given.into).items():
        print(f"{sum}  {name}")
    if ".dev" in number:
        print("This was a dry run: set NUMBER in broker/version.py for a release.")
    else:
        print(f"Next: git tag v{number} && git push origin v{number}")


def version_to_release() -> str:
    """Return the version, or exit if the tree is dirty or the changelog lacks an entry."""
    if changed := git("status", "--porcelain"):
        sys.exit(f"commit or remove these changes first:\n{changed}")
    number: str = runpy.run_path(str(ROOT / "broker" / "version.py"))["NUMBER"]
    heading = rf"^## \[{re.escape(number)}\] - \d{{4}}-\d\d-\d\d$"
    if ".dev" not in number and not re.search(
        heading, (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE
    ):
        sys.exit(f"CHANGELOG.md needs the heading '## [{number}] - YYYY-MM-DD'")
    return number


def home_page(remote: str) -> str:
    """Return the web URL for a Git remote, or "" if the remote is a local path."""
    found = REMOTE.fullmatch(remote)
    return f"https://{found[1]}/{found[2]}" if found else ""


def environment(folder: Path, *packages: str) -> Path:
    """Create a virtual environment with `packages` and return its scripts directory."""
    venv.create(folder, with_pip=True)
    programs = folder / ("Scripts" if sys.platform == "win32" else "bin")
    run(programs / "python", "-m", "pip", "install", "--quiet", *packages)
    return programs


def build(tools: Path, checkout: Path, home: str, umask: int) -> Path:
    """Build the sdist and wheel in a fresh clone at `checkout`, and return their directory."""
    before = os.umask(umask)
    try:
        run("git", "clone", "--quiet", ROOT, checkout)
        epoch = git("log", "-1", "--format=%ct")
        run(
            *(tools / "python", "-m", "build", checkout),
            env={**os.environ, "SOURCE_DATE_EPOCH": epoch, "HOME_PAGE": home},
            stdout=subprocess.DEVNULL,
        )
    finally:
        os.umask(before)
    return checkout / "dist"


def hashes(folder: Path) -> dict[str, str]:
    """Return the SHA-256 digest of each file in `folder`, by file name."""
    return {
        file.name: hashlib.sha256(file.read_bytes()).hexdigest()
        for file in sorted(folder.iterdir())
    }


def run(*command: str | Path, **options: object) -> None:
    """Run a command outside the checkout, and exit if it fails."""
    done = subprocess.run([*map(str, command)], cwd=tempfile.gettempdir(), check=False, **options)
    if done.returncode:
        sys.exit(f"{command[0]} failed with code {done.returncode}")


def git(*words: str, missing: str | None = None) -> str:
    """Run git in this checkout and return its output, or `missing` if given and git fails."""
    done = subprocess.run(
        ["git", "-C", str(ROOT), *words], stdout=subprocess.PIPE, text=True, check=False
    )
    if done.returncode and missing is None:
        sys.exit(f"git {words[0]} failed")
    return missing or "" if done.returncode else done.stdout.strip()


if __name__ == "__main__":
    main()
