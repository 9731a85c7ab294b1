"""Tests that a process from the fork server sees the same modules as a new interpreter."""

import sys

from tests.support.cluster import ROOT, python_environment
from tests.support.warm_start import Starter


def output_of(starter, code, folder):
    environment = python_environment(PYTHONPATH=f"{folder}:{ROOT}")
    done = starter.run([sys.executable, "-c", code], cwd=ROOT, env=environment, timeout=60)
    return done.stdout.strip()


def test_process_imports_its_own_version_of_preloaded_module(tmp_path):
    (tmp_path / "own").mkdir()
    (tmp_path / "own" / "kombu.py").write_text("")
    starter, code = Starter("kombu"), "import kombu; print(hasattr(kombu, 'Connection'))"
    folders = [tmp_path, tmp_path / "own", tmp_path]
    assert [output_of(starter, code, each) for each in folders] == ["True", "False", "True"]


def test_process_does_not_inherit_earlier_import_path(tmp_path):
    starter, code = Starter(), f"import sys; print({str(tmp_path)!r} in sys.path)"
    folders = [tmp_path, tmp_path / "other"]
    assert [output_of(starter, code, each) for each in folders] == ["True", "False"]
