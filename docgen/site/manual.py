"""Adapts the Markdown pages to Sphinx: adds navigation and pages for linked files."""

import os
import re
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SITE = ROOT / "build" / "site"
IMAGES = (".png", ".svg")
LANGUAGES = {".py": "python", ".json": "json", ".sh": "sh", ".yaml": "yaml", ".yml": "yaml"}
"""The page of a directory shows only these kinds of files, which excludes keys and databases."""
PROJECT_PAGES = ("examples/README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md")

_UNLISTED = "---\norphan: true\nnosearch: true\n---\n"
_LINK = re.compile(r"\[(.+?)\]\((.+?)\)")
_LINK_PATH = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")


def manual_pages() -> dict[str, str]:
    """Return the source of each page by its file name."""
    pages = {}

    def link_to_page(folder: Path, link: re.Match[str]) -> str:
        target = (folder / link[0]).resolve()
        if not target.exists() or target.suffix in IMAGES:
            return link[0]  # Sphinx reports a missing target, with its line number
        if (target / "README.md").exists():
            target /= "README.md"
        if target.suffix != ".md":
            pages[_page_name(target)] = _listing(target)
        return os.path.relpath(ROOT / _page_name(target), folder)

    for pattern in ("README.md", "docs/**/*.md", *PROJECT_PAGES):
        for file in ROOT.glob(pattern):
            text = file.read_text("utf-8")
            pages[_page_name(file)] = _LINK_PATH.sub(partial(link_to_page, file.parent), text)
    pages["index.md"] = _home_page(pages["index.md"]) + _navigation(pages["docs/index.md"])
    pages["docs/reference/python.md"] += "\n## Classes and functions\n" + _toctree(
        ":glob:", ":maxdepth: 1", "/api/*"
    )
    return pages


def _home_page(readme: str) -> str:
    """Rearrange the README for a visitor without a clone: the product first, and `make` later."""
    (picture,) = re.findall(r"^!\[The dashboard.*", readme, re.MULTILINE)
    (configuration,) = re.findall(r"```python\n.*?\napp = [^\n]*", readme, re.DOTALL)
    opening, *sections = readme.replace(f"\n\n{picture}", "").split("\n## ")
    title, summary, demo = opening.split("\n\n", 2)
    (reasons,) = (section for section in sections if section.startswith("Why choose"))
    sections.remove(reasons)
    top = f"{title}\n\n{summary}\n\n{configuration}\n```\n\n{picture}\n"
    return "\n## ".join([top, reasons, f"Try the demo\n{demo}", *sections])


def _page_name(path: Path) -> str:
    name = str(path.relative_to(ROOT)).lstrip(".")  # web servers may hide .github
    return name.replace("README.md", "index").removesuffix(".md") + ".md"


def _listing(path: Path) -> str:
    """Return a page that shows a file, or the source files in a directory."""
    text = f"{_UNLISTED}# `{path.relative_to(ROOT)}`\n"
    if path.is_file():
        return text + _code_block(path)
    for file in sorted(path.rglob("*")):
        if file.suffix in LANGUAGES and file.stat().st_size:
            text += f"## `{file.relative_to(path)}`\n{_code_block(file)}"
    return text


def _code_block(file: Path) -> str:
    return f"`````{LANGUAGES.get(file.suffix, 'text')}\n{file.read_text('utf-8').rstrip()}\n`````\n"


def _navigation(index: str) -> str:
    """Return a section of the sidebar for each row of the table in the manual's index."""
    sections = {
        section: [f"{title} <docs/{page}>" for title, page in _LINK.findall(links)]
        for section, links in re.findall(r"^\| (.+?) \| (\[.+) \|$", index, re.MULTILINE)
    }
    sections["Introduction"].insert(0, "Contents <docs/index.md>")
    sections["Project"] = [_page_name(ROOT / page) for page in PROJECT_PAGES]
    return "".join(_toctree(":hidden:", f":caption: {name}", *sections[name]) for name in sections)


def _toctree(*lines: str) -> str:
    return "\n".join(["", "```{toctree}", *lines, "```", ""])
