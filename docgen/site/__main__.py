"""Builds the site in build/site. Any warning, such as a broken link or anchor, is an error."""

import gc
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from sphinx.cmd.build import build_main

from docgen.site.api import api_pages
from docgen.site.manual import IMAGES, ROOT, SITE, manual_pages
from docgen.site.search import scorer


def main() -> int:
    """Assemble the sources in a temporary directory, and return the exit status of Sphinx."""
    gc.set_threshold(100_000)  # frequent collections slow down the build of large trees
    shutil.rmtree(SITE, ignore_errors=True)
    with TemporaryDirectory(prefix="raftmq-site-") as sources:
        files = {name: text.encode() for name, text in (manual_pages() | api_pages()).items()}
        files["scorer.js"] = scorer().encode()
        for image in ROOT.glob("docs/**/*"):
            if image.suffix in IMAGES:
                files[str(image.relative_to(ROOT))] = image.read_bytes()
        for name, content in files.items():
            Path(sources, name).parent.mkdir(parents=True, exist_ok=True)
            Path(sources, name).write_bytes(content)
        folders = [f"--conf-dir={Path(__file__).parent}", f"--doctree-dir={sources}/.doctrees"]
        options = ["--quiet", "--fail-on-warning", f"-Dhtml_search_scorer={sources}/scorer.js"]
        status: int = build_main([*options, *folders, sources, str(SITE)])
    return status


if __name__ == "__main__":
    sys.exit(main())
