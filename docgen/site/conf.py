"""The Sphinx configuration."""

import builtins
import re

from docutils.nodes import document
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx

import raftmq.errors

project = "RaftMQ"
release = raftmq.__version__.partition("+")[0]
extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.autosummary",
    "sphinx.ext.napoleon",
    "sphinx_copybutton",
]

myst_heading_anchors = 6
myst_ref_domains = ["std"]  # a broken link must not resolve to a Python name
smartquotes = False  # would turn --flag into a dash

default_role = "literal"  # docstrings mark code with single backticks
autodoc_member_order = "groupwise"
autodoc_inherit_docstrings = False  # those of Celery need its own Sphinx extensions
autosummary_generate = False
maximum_signature_line_length = 88
toc_object_entries_show_parents = "hide"

# From a terminal session, copy only the commands, without prompts or output.
copybutton_prompt_text = "$ "
copybutton_line_continuation_character = "\\"
copybutton_exclude = ".gp, .go"  # the same for `console` blocks, whose prompt can be #

html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["site.css"]
html_css_files = ["site.css"]
html_use_index = html_domain_indices = False
html_copy_source = False
html_show_copyright = False


def adapt_docstring(
    app: Sphinx, kind: str, name: str, value: object, options: object, lines: list[str]
) -> None:
    """Mark indented examples as code, and drop the docstrings that Python and Django generate."""
    text = "\n".join(lines)
    if kind == "data" or text.startswith(("Alias for field", "A wrapper for a deferred")):
        text = ""
    lines[:] = re.sub(r"(?m)^(\S.*\n\n)(?=    )", r"\1::\n\n", text).split("\n")


def adapt_signature(
    app: Sphinx,
    kind: str,
    name: str,
    value: object,
    options: object,
    arguments: str | None,
    result: str | None,
) -> tuple[str, str | None] | None:
    """Abbreviate defaults such as `<factory>`, which Sphinx cannot parse."""
    return (re.sub(r"<[^>]*>+", "...", arguments), result) if arguments else None


def qualify_references(app: Sphinx, page: document) -> None:
    """Resolve ambiguous names: `bytes` is also a field, and both error modules share two names."""
    for link in page.findall(pending_xref):
        name = link["reftarget"]
        if link["refdomain"] == "py" and hasattr(builtins, name):
            link["reftarget"] = f"builtins.{name}"
        elif link["reftype"] == "exc" and name in raftmq.errors.__all__:
            link["reftarget"] = f"raftmq.errors.{name}"


def setup(app: Sphinx) -> None:
    app.connect("autodoc-process-docstring", adapt_docstring, priority=400)  # before Napoleon
    app.connect("autodoc-process-signature", adapt_signature)
    app.connect("doctree-read", qualify_references)
