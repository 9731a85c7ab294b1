"""Links in the manual, and references to it from the source, point to existing files and
headings.
"""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*.md")])
_LINK = re.compile(r"\]\((?!https?:)([^)#\s]*)(?:#([^)\s]+))?\)")


def _anchors(page: Path) -> set[str]:
    """Return a page's anchors, as GitHub derives them from its headings."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_page_links_resolve(page: Path) -> None:
    for path, anchor in _LINK.findall(page.read_text()):
        target = (page.parent / path).resolve() if path else page
        assert target.exists(), path
        assert not anchor or anchor in _anchors(target), f"{path}#{anchor}"


_CODE = re.compile(r"`([\w/-]+(?:\.py|/))(?:::[^`]*)?`")
EXAMPLE_FILES = {
    # The service that architecture.md adds as an example.
    *(
        "wire/counters.py",
        "services/counters/machine.py",
        "services/counters/service.py",
        "client/counters/",
    ),
    # The projects that the guides create.
    *("web.py", "shop/settings.py", "shop/celery.py", "shop/__init__.py", "orders/tasks.py"),
    "superset_config.py",
}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_source_paths_in_page_exist(page: Path) -> None:
    """A path is relative to the repository or to `broker/`, or is a bare file name."""
    named = set(_CODE.findall(page.read_text())) - EXAMPLE_FILES
    assert [
        path
        for path in sorted(named)
        if path.startswith(("broker/", "raftlog/", "kombu_transport/", "tests/"))
        or path.endswith("py")
        if not (ROOT / path).exists()
        and not (ROOT / "broker" / path).exists()
        and ("/" in path or not any(ROOT.glob(f"[a-z]*/**/{path}")))
    ] == []


_FILE = re.compile(r"(?<![\w/.])[a-z_][\w/]*\.py\b")


@pytest.mark.slow
def test_files_mentioned_in_source_exist() -> None:
    """Docstrings and comments refer to a file by the end of its path."""
    files = [*ROOT.glob("*.py"), *ROOT.glob("[a-z]*/**/*.py")]
    paths = [f"/{path.relative_to(ROOT)}" for path in files]
    sources = [path for path in paths if not path.startswith(("/tests/", "/examples/"))]
    named = {name for path in sources for name in _FILE.findall((ROOT / path[1:]).read_text())}
    assert "routes.py" in named
    assert [name for name in sorted(named) if not any(p.endswith(f"/{name}") for p in paths)] == []


_FUNCTION = re.compile(r"`([\w/]+\.py)::(\w+)`")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_functions_mentioned_in_page_exist(page: Path) -> None:
    """A reference has the form `path::name`, relative to the repository or to `broker/`."""
    for path, name in _FUNCTION.findall(page.read_text()):
        file = next(file for file in (ROOT / path, ROOT / "broker" / path) if file.exists())
        assert re.search(rf"^ *(?:async )?(?:def|class) {name}\b", file.read_text(), re.MULTILINE)


_NAMED = re.compile(r"\bdocs/([\w/-]+\.md)(?:#([\w-]+))?")
"""A reference to a page in a docstring or an alert annotation."""


@pytest.mark.parametrize(
    "folder", ["raftmq", "raftlog", "broker", "kombu_transport", "examples", "deploy"]
)
def test_pages_mentioned_in_source_exist(folder: str) -> None:
    named = {
        found
        for file in (ROOT / folder).rglob("*")
        if file.suffix in (".py", ".yml", ".yaml", ".service")
        for found in _NAMED.findall(file.read_text())
    }
    assert [
        (page, anchor)
        for page, anchor in sorted(named)
        if not (ROOT / "docs" / page).exists()
        or (anchor and anchor not in _anchors(ROOT / "docs" / page))
    ] == []
