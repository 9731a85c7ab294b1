"""Tests of what the Makefile installs, which Python it chooses, and which tests it runs."""

import os
import subprocess
import sys
from textwrap import dedent

import pytest

from tests.support.cluster import ROOT, python_environment

FILES = {
    "test_mixed.py": """
        def test_plain(): pass
        @pytest.mark.slow
        def test_slow(): pass
        @pytest.mark.long
        def test_long(): pass
    """,
    "test_real.py": """
        pytestmark = [
            pytest.mark.slow,
        ]
        def test_real(): pass
        @pytest.mark.smoke
        @pytest.mark.timing
        def test_promise(): pass
    """,
    "test_timed.py": """
        pytestmark = [pytest.mark.slow, pytest.mark.timing]
        def test_timed(): pass
    """,
}
FAILS_ONCE = """
from pathlib import Path

import pytest


@pytest.mark.parametrize("phase", [pytest.param("serial", marks=pytest.mark.timing), "parallel"])
def test_fails_once(phase):
    log = Path(__file__).with_name("runs")
    with log.open("a") as file:
        print(phase, file=file)
    assert phase != {failing!r} or log.read_text().count(phase) > 1
"""


def make(*words):
    """Run make in this environment. With --old-file, it installs nothing."""
    installed = [f"--old-file={sys.prefix}/.installed{kind}" for kind in ("", "-test")]
    return subprocess.run(
        ["make", *installed, f"VENV={sys.prefix}", "AT_ONCE=0", *words],
        cwd=ROOT,
        env=python_environment(MAKEFLAGS="", PYTEST_ADDOPTS="-rp"),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "path", "expected"),
    [
        ("test", "", ["plain", "promise"]),
        ("test-integration", "", ["slow", "real", "timed"]),
        ("test", "test_mixed.py", ["plain"]),
        ("test", "test_real.py", ["promise"]),
        ("test", "test_timed.py", []),
    ],
)
def test_suite_runs_its_tests_and_fails_if_there_are_none(tmp_path, target, path, expected):
    for name, text in FILES.items():
        (tmp_path / name).write_text(f"import pytest{dedent(text)}")
    done = make(target, f"TESTS={tmp_path / path}")
    passed = [line for line in done.stdout.splitlines() if line.startswith("PASSED")]
    assert [line.rpartition("::test_")[2] for line in passed] == expected, done.stdout
    assert (done.returncode == 0) == bool(expected)


@pytest.mark.slow
@pytest.mark.parametrize("failing", ["parallel", "serial"])
def test_make_test_fails_if_test_fails_once(tmp_path, failing):
    (tmp_path / "test_flaky.py").write_text(FAILS_ONCE.format(failing=failing))
    done = make("test", f"TESTS={tmp_path}")
    assert done.returncode != 0 and "1 failed" in done.stdout, done.stdout
    assert (tmp_path / "runs").read_text().split() == ["parallel", "serial"]


def test_demo_installs_only_the_product(tmp_path):
    commands = make("--dry-run", "demo", f"VENV={tmp_path}", "PYTHON=python3").stdout.splitlines()
    assert [line.split()[-1] for line in commands if "pip install" in line] == [
        '"."',
    ]


@pytest.mark.parametrize(
    ("words", "command"),
    [
        (["bench"], "benchmarks"),
        (["bench", "NAME=task-list", "ARGS=--help"], "benchmarks.task_list --help"),
        (["bench-crowd", "CROWD=--clients 9"], "benchmarks.crowd --clients 9"),
        (["chaos-locks", "CHAOS_S=9"], "tests.chaos locks --seconds 9"),
    ],
)
def test_named_target_runs_its_module(words, command):
    output = make("--dry-run", "--no-print-directory", *words).stdout
    assert output.split(" -m ")[-1].strip() == command


@pytest.mark.parametrize(
    ("installed", "chosen"),
    [
        (["slow", "optimized"], "optimized"),
        (["old", "without venv", "slow"], "slow"),
        (["old"], None),
    ],
)
def test_optimized_python_is_preferred_if_it_is_usable(tmp_path, installed, chosen):
    changes = {
        "optimized": "",
        "slow": "sysconfig.get_config_vars()['CONFIG_ARGS'] = ''",
        "old": "sys.version_info = (3, 14)",
        "without venv": "sys.modules['ensurepip'] = None",
    }
    for name in installed:
        (folder := tmp_path / name).mkdir()
        (folder / "sitecustomize.py").write_text(
            "import sys, sysconfig\n"
            "sysconfig.get_config_vars()['CONFIG_ARGS'] = '--enable-optimizations'\n"
            + changes[name]
        )
        (folder / "python3").write_text(f'#!/bin/sh\nPYTHONPATH="{folder}" "{sys.executable}" "$@"')
        (folder / "python3").chmod(0o755)
    path = os.pathsep.join(str(tmp_path / name) for name in installed)
    done = subprocess.run(
        [ROOT / "deploy" / "find_python.sh"],
        env=os.environ | {"PATH": path},
        capture_output=True,
        text=True,
    )
    assert done.stdout == (f"{tmp_path / chosen}/python3\n" if chosen else "")
    assert ("needs Python 3.15" in done.stderr) == (not chosen)
