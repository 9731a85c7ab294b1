"""The manual, the examples and the demo use a plain URL."""

import re

import pytest

from tests.support.cluster import ROOT

OPTION = re.compile(r"[?&]safe_defaults=1|^safe_defaults\(app\)", re.MULTILINE)
REFERENCE = {"celery.md", "urls.md"}


@pytest.mark.parametrize(
    "pattern", ["README.md", "docs/**/*.md", "examples/**/*.py", "broker/cli/dev/*.py"]
)
def test_safe_defaults_is_not_taught(pattern):
    files = [each for each in ROOT.glob(pattern) if each.name not in REFERENCE]
    assert files
    assert [each for each in files if OPTION.search(each.read_text())] == []
