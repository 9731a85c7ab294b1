"""Tests that the dashboard names lost tasks, and retries or dismisses them."""

from contextlib import ExitStack

import pytest
from celery import group

from tests.browser.pages import MARKUP, confirm, expect, fits, go, headline
from tests.kombu_transport.worker.failures.kept_site import LARGE, Site, keep, lose
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.browser


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("lost"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def site(cluster, tmp_path):
    with ExitStack() as stack:
        yield Site(cluster, tmp_path, stack)


def test_warning_names_killed_task_and_runs_it_again(open_page, site, pictures):
    site.worker()
    result, vhost = lose(site, padding=LARGE), site.client.address.vhost
    page = open_page(f"#/tasks?vhost={vhost}&state=failed")
    page.get_by_role("button", name="Retry…", exact=True).click()
    expect(page.get_by_role("dialog")).to_contain_text("may have finished")
    confirm(page, "Cancel")
    go(page, f"#/?vhost={vhost}")
    warning = headline(page, "1 task (run) was lost")
    warning.wait_for()
    page.screenshot(path=pictures / "lost-overview.png")
    warning.get_by_role("button", name="Retry…").click()
    expect(page.get_by_role("dialog")).to_contain_text("may have finished")
    page.screenshot(path=pictures / "lost-retry.png")
    confirm(page, "Retry it")
    eventually(lambda: site.app.AsyncResult(result.id).result == len(LARGE), 40, "the result")
    page.mouse.move(0, 0)
    warning.wait_for(state="detached")
    assert site.runs(result) == 2


def test_workflow_retry_names_the_queue_of_a_lost_step_without_a_worker(open_page, site):
    worker, paths = site.worker(), [site.directory / name for name in ("killed", "waiting")]
    steps = zip(map(str, paths), ("kill", "wait"), strict=True)
    sent = group(site.app.signature("run", each) for each in steps).delay()
    killed, waiting = sent.results
    site.paths[waiting.id] = paths[1]
    site.wait_for(killed, "lost")
    site.wait_running(waiting)
    worker.kill()
    eventually(site.client.tasks.gone_workers, 40, "the loss")
    page = open_page(f"#/tasks?vhost={site.client.address.vhost}&id={sent.id}")
    page.get_by_role("button", name="Retry failed steps…").click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("Retry 1 failed step?")
    expect(dialog).to_contain_text("A retry cannot complete this workflow.")
    expect(dialog).to_contain_text("needs a worker for queue celery.")


def test_dismissal_spares_tasks_that_were_lost_after_the_count(open_page, site, pictures):
    keep(site.client, *map(str, range(1100)), task=MARKUP)
    vhost = site.client.address.vhost
    page = open_page(f"#/?vhost={vhost}", phone=True)
    headline(page, f"1,100 tasks ({MARKUP})").get_by_role("button", name="Dismiss…").click()
    page.get_by_text("Dismiss 1,100 lost tasks?").wait_for()
    page.screenshot(path=pictures / "lost-dismiss.png")
    assert fits(page)
    keep(site.client, "later", "last")
    confirm(page, "Dismiss 1,100")
    page.get_by_text("1,100 lost tasks were dismissed.").wait_for()
    assert site.kept_ids() == ["last", "later"]
    go(page, f"#/tasks?vhost={vhost}&id=later")
    expect(page.get_by_role("button", name="Retry…")).to_be_visible()
    page.get_by_role("button", name="Dismiss…").click()
    confirm(page, "Dismiss it")
    eventually(lambda: site.kept_ids() == ["last"], 10, "the dismissal")
