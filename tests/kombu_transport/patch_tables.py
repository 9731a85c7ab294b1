"""Every table of patches in `kombu_transport`, found in the source so that none is forgotten."""

import re
from importlib import import_module

from tests.support.cluster import ROOT

TABLES = {
    name: ".".join(path.relative_to(ROOT).with_suffix("").parts)
    for path in sorted(ROOT.glob("kombu_transport/**/*.py"))
    for name in re.findall(r"^(\w+_PATCHES)\b", path.read_text(), re.MULTILINE)
}
"""Maps the name of each table to its module."""


def patches_in(table):
    return getattr(import_module(TABLES[table]), table)
