"""Builds the script that ranks search results. `ranking.js` has the rule."""

import json
from collections import Counter
from pathlib import Path

from sphinx.search.en import SearchEnglish

from docgen.site.manual import ROOT

GUIDES = ("docs/*.md", "docs/guides/*.md", "docs/operations/*.md")


def scorer() -> str:
    """Return the script, with the word counts of each guide, which Sphinx's index lacks."""
    english = SearchEnglish({})
    guides = {}
    for file in sorted(file for pattern in GUIDES for file in ROOT.glob(pattern)):
        words = english.split(file.read_text("utf-8"))
        guides[str(file.relative_to(ROOT).with_suffix(""))] = Counter(map(english.stem, words))
    rule = Path(__file__).with_name("ranking.js").read_text("utf-8")
    return f"const GUIDE_WORDS = {json.dumps(guides, separators=(',', ':'))};\n{rule}"
