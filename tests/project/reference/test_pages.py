"""The generated files are up to date, and every option and route has a description."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import get_args

import pytest

from broker.protocol import AnyOperation
from docgen.reference.alerts import FILES
from docgen.reference.numbers import answer
from docgen.reference.pages import FOLDER, NUMBERS, PAGES, numbers


@pytest.mark.parametrize("name", PAGES)
def test_generated_page_is_up_to_date(name: str) -> None:
    assert (FOLDER / name).read_text() == PAGES[name](), "run make docs"


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.name)
def test_generated_monitoring_file_is_up_to_date(path: Path) -> None:
    assert path.read_text() == FILES[path](), "run make docs"


def test_protocol_numbers_match_their_listing() -> None:
    assert NUMBERS.read_text() == numbers(), "if the change is compatible, run make docs"


@pytest.mark.parametrize("page", [*PAGES.values(), numbers])
def test_every_table_row_has_description(page: Callable[[], str]) -> None:
    rows = [line for line in page().splitlines() if re.match(r"\| [`\d]", line)]
    assert len(rows) > 20
    assert [row for row in rows if row.endswith("| |")] == []


def test_every_operation_documents_its_response() -> None:
    assert [one for one in get_args(AnyOperation) if not answer(one)] == []
