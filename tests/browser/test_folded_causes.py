"""Tests that a row of merged failure causes offers only actions that select the right runs."""

from pathlib import Path

import pytest

from broker.wire.failure_folding import CAUSES_MAX
from tests.broker.services.history.support import word
from tests.browser.conftest import Open
from tests.browser.pages import expect, rows
from tests.browser.shop import Shop
from tests.browser.shop_app import ODD
from tests.support.cluster import Cluster

pytestmark = pytest.mark.browser


def test_other_messages_row_links_to_runs_filtered_by_exception_class(
    open_page: Open, cluster: Cluster, tmp_path: Path
):
    with Shop(cluster.url, tmp_path) as shop, shop.worker():
        shop.run(*((ODD, word(number)) for number in range(CAUSES_MAX + 5)))
    page = open_page("#/failures")
    page.get_by_text("205 runs failed, with too many causes to list them all.").wait_for()
    causes = rows(page, "Failures by cause")
    expect(causes.nth(1).get_by_role("button", name="Retry 1")).to_have_count(1)
    expect(causes.first.get_by_role("button")).to_have_count(0)
    causes.first.get_by_role("link", name="ValueError (other messages)").click()
    expect(rows(page, "Runs").first).to_contain_text("ValueError")
    assert "error=ValueError" in page.url and "cause=" not in page.url

    # The node rejects `task` together with the link's `exact_task`.
    assert "exact_task=" in page.url
    page.get_by_label("Task", exact=True).fill("other")
    page.get_by_text("No matching runs.").wait_for()
    assert "exact_task=" not in page.url
