"""Tests for the contents, version numbers and installation of wheels and source archives."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import venv
from importlib import import_module
from pathlib import Path
from zipfile import ZipFile

import pytest

from docgen.names.python_names import MODULES
from tests.support.certificates import require_openssl
from tests.support.cluster import ROOT
from tests.support.long_variants import long_case

PACKAGES = ("broker", "raftlog", "kombu_transport", "raftmq")
SOURCES = (*PACKAGES, "docs", "deploy", "tests/project/test_distribution.py")
FILES = ("setup.py", "setup.cfg", "pyproject.toml", "MANIFEST.in", ".gitattributes", ".gitignore")
PAGES = ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "LICENSE")
_RELATIVE_LINK = re.compile(r"\]\((?!\w+:|#)")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("git") is None, reason="needs git"),
]


def git(checkout: Path, *words: str) -> str:
    """Run git with a fixed identity, so that no user configuration is needed."""
    who = ("-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false")
    command = ("git", "-C", str(checkout), *who, *words)
    return subprocess.check_output(command, text=True, stderr=subprocess.STDOUT).strip()


def commit(checkout: Path) -> str:
    git(checkout, "add", "--all")
    git(checkout, "commit", "--quiet", "--message", "A change")
    return git(checkout, "rev-parse", "HEAD")[:8]


def set_version(checkout: Path, number: str) -> None:
    file = checkout / "broker" / "version.py"
    file.write_text(re.sub(r"(?m)^NUMBER = .*", f'NUMBER = "{number}"', file.read_text()))


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Return a new Git repository with a copy of the working tree and no commits."""
    folder = tmp_path / "checkout"
    (folder / "tests" / "project").mkdir(parents=True)
    for name in SOURCES + FILES + PAGES:
        if (ROOT / name).is_dir():
            # Other processes create and rename temporary files in the bytecode caches.
            caches = shutil.ignore_patterns("__pycache__")
            shutil.copytree(ROOT / name, folder / name, ignore=caches)
        else:
            shutil.copyfile(ROOT / name, folder / name)
    set_version(folder, "0.2.0.dev")  # the tests must also pass on a release commit
    git(folder, "init", "--quiet")
    return folder


def built(checkout: Path, kind: str, **environment: str) -> Path:
    """Build a `wheel` or an `sdist` as pip does, and return its path."""
    made = checkout.parent / "made"
    shutil.rmtree(made, ignore_errors=True)
    made.mkdir()
    program = f"from setuptools import build_meta; build_meta.build_{kind}({str(made)!r})"
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=checkout,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    (file,) = made.iterdir()
    return file


def version_of(checkout: Path) -> str:
    """Return the version that the source tree reports when imported."""
    program = "from broker.version import __version__; print(__version__)"
    environment = {**os.environ, "PYTHONPATH": str(checkout)}
    return subprocess.check_output(
        [sys.executable, "-c", program], cwd=checkout, env=environment, text=True
    ).strip()


def test_wheel_contains_no_files_from_previous_build(checkout: Path) -> None:
    (checkout / "broker" / "of_the_past.py").touch()
    first_commit = commit(checkout)
    first = built(checkout, "wheel")
    assert f".dev1+g{first_commit}-" in first.name
    assert "broker/of_the_past.py" in ZipFile(first).namelist()
    (checkout / "broker" / "of_the_past.py").unlink()
    second_commit = commit(checkout)
    second = built(checkout, "wheel")
    assert f".dev2+g{second_commit}-" in second.name
    names = ZipFile(second).namelist()
    assert "broker/of_the_past.py" not in names
    assert {f"{package}/__init__.py" for package in PACKAGES} <= {*names}
    assert not (checkout / "build").exists()  # building an older version would reuse its files

    units = (
        "raftmq.service",
        "raftmq-retry.service",
        "raftmq-backup.service",
        "raftmq-backup.timer",
    )
    assert {
        "broker/manual/docs/operations/runbook.md",
        *(f"broker/manual/deploy/{unit}" for unit in units),
    } <= {*names}
    text = metadata(second)
    assert "run `raftmq manual` to list its pages" in text
    assert not _RELATIVE_LINK.search(text)  # such links would be broken on a package index


def test_source_archive_has_version_without_git(checkout: Path, tmp_path: Path) -> None:
    hash = commit(checkout)
    archive = built(checkout, "sdist")
    with tarfile.open(archive) as file:
        assert not [name for name in file.getnames() if "/tests" in name]
        file.extractall(tmp_path)
    (source,) = tmp_path.glob("raftmq-*")
    assert version_of(source).endswith(f".dev1+g{hash}")
    assert version_of(source) in built(source, "wheel").name

    exported = tmp_path / "exported"
    exported.mkdir()
    git(checkout, "archive", "--output", str(tmp_path / "exported.tar"), "HEAD")
    with tarfile.open(tmp_path / "exported.tar") as file:
        file.extractall(exported)
    assert version_of(exported).endswith(f".dev0+g{hash}")


def metadata(wheel: Path) -> str:
    """Return the wheel's METADATA file, which a package index displays."""
    files = ZipFile(wheel)
    return files.read(next(n for n in files.namelist() if n.endswith("/METADATA"))).decode()


def test_release_build_is_reproducible(checkout: Path, tmp_path: Path) -> None:
    set_version(checkout, "0.2.0")
    commit(checkout)
    home = "https://example.org/raftmq"
    settings = {"SOURCE_DATE_EPOCH": "1700000000", "HOME_PAGE": home}
    archive = built(checkout, "sdist", **settings)
    first = archive.read_bytes()
    with tarfile.open(archive) as file:
        file.extractall(tmp_path)
    (source,) = tmp_path.glob("raftmq-0.2.0")
    os.utime(checkout / "README.md", (1, 1))
    (checkout / "broker" / "version.py").chmod(0o600)
    assert built(checkout, "sdist", **settings).read_bytes() == first

    # A wheel built from the archive gets the same links without `HOME_PAGE` being set.
    text = metadata(built(source, "wheel"))
    assert f"Project-URL: Source, {home}\n" in text
    assert f"]({home}/blob/v0.2.0/docs/README.md" in text
    assert f"]({home}/raw/v0.2.0/docs/page.png)" in text
    assert not _RELATIVE_LINK.search(text)


def test_checkout_version_includes_commit_hash(checkout: Path, tmp_path: Path) -> None:
    assert version_of(checkout).endswith(".dev0")  # no commit yet
    hash = commit(checkout)
    assert version_of(checkout).endswith(f".dev0+g{hash}")
    git(checkout, "pack-refs", "--all")
    assert version_of(checkout).endswith(f"+g{hash}")
    git(checkout, "worktree", "add", "--quiet", "-b", "other", str(tmp_path / "other"))
    assert version_of(tmp_path / "other").endswith(f"+g{hash}")
    git(checkout, "checkout", "--quiet", "--detach")
    assert version_of(checkout).endswith(f"+g{hash}")
    set_version(checkout, "0.2.0")
    assert version_of(checkout) == "0.2.0"


def test_generated_secrets_enter_no_commit_archive_or_image(checkout: Path) -> None:
    require_openssl()
    commit(checkout)
    before = set(checkout.rglob("*"))
    for folder in (".", "deploy/chart", "deploy/monitoring"):
        script = checkout / "deploy" / "certificates.sh"
        subprocess.run([script, "raftmq"], cwd=checkout / folder, check=True)
    secrets = {file.name for file in set(checkout.rglob("*")) - before if file.is_file()}
    assert {"ca.key", "tls.key"} < secrets

    assert git(checkout, "status", "--porcelain") == ""
    with tarfile.open(built(checkout, "sdist")) as archive:
        names = archive.getnames()
    names += ZipFile(built(checkout, "wheel")).namelist()
    assert [name for name in names if Path(name).name in secrets] == []
    # The last matching rule applies, so the exclusions must follow all inclusions.
    included, _, excluded = (ROOT / ".dockerignore").read_text().rpartition("\n!")
    assert {f"!{package}" for package in PACKAGES} <= set(included.splitlines())
    assert {f"**/*{Path(name).suffix}" for name in secrets} <= set(excluded.splitlines())


@pytest.mark.parametrize("source", ["wheel", "editable", long_case("git")])
def test_installed_package_imports_and_type_checks(
    checkout: Path, tmp_path: Path, source: str
) -> None:
    commit(checkout)
    prefix, project = tmp_path / "environment", tmp_path / "project"
    venv.create(prefix, symlinks=True)
    # This lends the dependencies, but not an editable RaftMQ, because .pth files do not nest.
    (site,) = prefix.glob("lib/*/site-packages")
    (site / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    (project / "raftmq").mkdir(parents=True)  # such as a clone, or a node's certificates

    def run(program: str, *words: str) -> str:
        done = subprocess.run(
            [prefix / "bin" / program, *words],
            cwd=project,
            env={**os.environ, "PYTHONPATH": ""},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    if source == "wheel":
        target = str(built(checkout, "wheel"))
    else:
        target = f"git+{checkout.as_uri()}" if source == "git" else f"--editable={checkout}"
    offline = ("--no-index", "--no-deps", "--no-build-isolation", "--no-cache-dir")
    run("python", "-m", "pip", "install", "--ignore-installed", "--no-compile", *offline, target)

    imports = "".join(f"import {module}\n" for module in MODULES)
    program = f"{imports}from raftmq import *; print(raftmq.__file__)"
    home = checkout if source == "editable" else site
    assert run("python", "-c", program) == f"{home}/raftmq/__init__.py\n"
    assert "0.2.0.dev" in run("raftmq", "--version")

    names = [f"{module}.{name}" for module in MODULES for name in import_module(module).__all__]
    (project / "shop.py").write_text(
        f"{imports}from raftmq import Client\n"
        "from raftmq import Cleint  # type: ignore[attr-defined]\n"
        "Client().declare_queue(1)  # type: ignore[arg-type]\n"
        + "".join(f"reveal_type({name})\n" for name in names)
    )
    cache = tmp_path.parent / "mypy-cache"  # shared, so that dependencies are analyzed once
    report = run("python", "-m", "mypy", "--strict", f"--cache-dir={cache}", "shop.py")
    types = re.findall(r'Revealed type is "(.*)"', report)
    assert [name for name, kind in zip(names, types, strict=True) if kind == "Any"] == []
