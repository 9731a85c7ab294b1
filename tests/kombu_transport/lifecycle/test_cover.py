"""Tests that the covers are complete and that the manual lists the impossible cells."""

import pytest

from tests.kombu_transport.lifecycle.matrix import IMPOSSIBLE, all_cells, combinations_in, cover
from tests.support.cluster import ROOT


@pytest.mark.slow
@pytest.mark.parametrize(("size", "cells_max"), [(2, 160), (3, 800)])
def test_cover_includes_every_possible_combination_of_matrix_values(size, cells_max):
    def combinations_of(cells):
        return {each for cell in cells for each in combinations_in(cell, size)}

    assert combinations_of(cover(size)) == combinations_of(all_cells())
    assert len(cover(size)) <= cells_max


def test_compatibility_page_explains_every_impossible_matrix_cell():
    page = (ROOT / "docs" / "reference" / "compatibility.md").read_text()
    assert [reason for reason in IMPOSSIBLE if reason not in page] == []
