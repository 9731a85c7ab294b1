"""Runs the tests of the examples on the unchanged examples of the latest release."""

import pytest

from tests.end_to_end.conftest import calm_cluster  # noqa: F401
from tests.end_to_end.guides import test_examples
from tests.end_to_end.guides.test_examples import *  # noqa: F403
from tests.support import celery_worker
from tests.support.cluster import ROOT
from tests.upgrade.earlier import NoHistory, check_out

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    try:
        folder = check_out(tmp_path_factory.mktemp("examples") / "earlier", paths=["examples"])
    except NoHistory as why:
        pytest.skip(str(why))
    # As a namespace package, it would be merged with the current examples.
    (folder / "examples" / "__init__.py").touch()
    return folder


@pytest.fixture(autouse=True)
def released_working_directory(released, monkeypatch):
    """Start programs and workers beside the released examples, which Python then finds first."""
    monkeypatch.setattr(test_examples, "ROOT", released)
    monkeypatch.setattr(celery_worker, "ROOT", released)


def test_released_examples_use_the_current_package(calm_cluster, released):  # noqa: F811
    program = "import broker, examples.chord.tasks as tasks; print(tasks.__file__, broker.__file__)"
    example, package = test_examples.run(calm_cluster, "-c", program).split()
    assert example == str(released / "examples/chord/tasks.py")
    assert package == str(ROOT / "broker/__init__.py")
