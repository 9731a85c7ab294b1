"""Every Celery application in the manual and the examples has the README's configuration."""

import re

from tests.support.cluster import ROOT

CREATION = re.compile(r"^\w+ = Celery\((?!.*broker=OLD_URL)", re.MULTILINE)
"""An application that is still on its old broker does not count."""
RECOMMENDED = re.compile(
    r'app = Celery\("\w+"'
    r'(, broker=URL, backend=URL|\)\napp.config_from_object\("django.conf:settings", .*)\)\n'
    r"safe_defaults\(app\)"
)


def test_readme_has_the_option_that_stands_for_the_function():
    text = (ROOT / "README.md").read_text()
    assert '?safe_defaults=1"\napp = Celery("shop", broker=URL, backend=URL)\n' in text


def test_every_application_has_the_recommended_configuration():
    patterns = ("docs/**/*.md", "examples/**/*.py", "broker/cli/dev/demo_app.py")
    for pattern in patterns:
        applications = [
            (file, found)
            for file in ROOT.glob(pattern)
            for found in CREATION.finditer(file.read_text())
        ]
        assert applications, pattern
        for file, found in applications:
            assert RECOMMENDED.match(found.string, found.start()), file
