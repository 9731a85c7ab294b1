"""Every Celery application in the manual and the examples has the README's configuration."""

import re

import pytest

from tests.support.cluster import ROOT

CREATION = re.compile(r"^\w+ = Celery\((?!.*broker=OLD_URL)", re.MULTILINE)
"""An application that is still on its old broker does not count."""
RECOMMENDED = re.compile(
    r'app = Celery\("\w+"'
    r'(, broker=URL, backend=URL|\)\napp.config_from_object\("django.conf:settings", .*)\)\n'
)
URL_SETTING = re.compile(r"^(?:RAFTMQ_)?URL = (\([^)]*|.*)", re.MULTILINE)


def applications(pattern):
    """Return the text before and after each application that the files create."""
    parts = []
    for file in ROOT.glob(pattern):
        for found in CREATION.finditer(text := file.read_text()):
            recommended = RECOMMENDED.match(text, found.start())
            assert recommended, file
            parts.append((text[: found.start()], text[recommended.end() :]))
    assert parts
    return parts


@pytest.mark.parametrize("pattern", ["README.md", "docs/**/*.md"])
def test_manual_teaches_the_url_option(pattern):
    for before, _ in applications(pattern):
        assert "safe_defaults=1" in URL_SETTING.findall(before)[-1]


@pytest.mark.parametrize("pattern", ["examples/**/*.py", "broker/cli/dev/demo_app.py"])
def test_program_that_accepts_any_url_calls_the_function(pattern):
    for _, after in applications(pattern):
        assert after.startswith("safe_defaults(app)")
