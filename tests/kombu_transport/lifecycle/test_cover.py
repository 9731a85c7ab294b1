"""Tests that CI runs a pairwise cover and that the manual lists the impossible cells."""

import pytest

from tests.kombu_transport.lifecycle.matrix import IMPOSSIBLE, all_cells, pairs_in, pairwise_cover
from tests.support.cluster import ROOT


@pytest.mark.slow
def test_pairwise_cover_includes_every_possible_pair_of_matrix_values():
    possible = set().union(*map(pairs_in, all_cells()))
    assert set().union(*map(pairs_in, pairwise_cover())) == possible


def test_compatibility_page_explains_every_impossible_matrix_cell():
    page = (ROOT / "docs" / "reference" / "compatibility.md").read_text()
    assert [reason for reason in IMPOSSIBLE if reason not in page] == []
