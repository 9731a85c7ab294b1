"""Browser tests for the way from a notification to a repaired job, and for a dead scheduler."""

from collections import Counter
from contextlib import closing

import pytest

from broker.actions.tasks.schedule_entries import RunEntry
from broker.actions.webhooks import SetWebhook
from kombu_transport.beat import RaftMQScheduler
from tests.browser.pages import MARKUP, accessibility_violations, expect, fits, shop
from tests.kombu_transport.beat.support import make_late, scheduler_of
from tests.kombu_transport.workflow_shapes import build
from tests.support.cluster import Cluster, eventually
from tests.support.receiver import Receiver

__all__ = ["shop"]

pytestmark = pytest.mark.browser


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = {"RAFTMQ_WEBHOOK_CHECK_MS": "100", "no_proxy": "*"}
    with Cluster(tmp_path_factory.mktemp("cluster"), nodes=1, settings=settings) as cluster:
        cluster.wait_ready()
        yield cluster


def test_notification_leads_to_the_failed_step_and_its_repair(open_page, shop, tmp_path, pictures):
    job, name = build(shop, "nightly chains", fixed=str(tmp_path / "fixed")), f"a/b {MARKUP}"
    shop.app.conf.beat_schedule = {name: {"task": job.task, "args": job.args, "schedule": 86_400}}
    with Receiver() as receiver, closing(RaftMQScheduler(app=shop.app)) as scheduler:
        SetWebhook(receiver.url).act(shop.client)
        scheduler.tick()
        RunEntry(name).act(shop.client)
        subject = f"shop/{name}"
        (event,) = eventually(lambda: scheduler.tick() and receiver.events(subject), 60, "an event")
        assert any(f" {event['url']} " in each.message["text"] for each in receiver.requests)

        page = open_page("#/?vhost=/")  # not the job's virtual host
        page.get_by_role("link", name=f"The scheduled job '{name}'").wait_for()
        page.screenshot(path=pictures / "failed-job-overview.png")
        places = [f"#/{each}?vhost={shop.vhost}" for each in ("workflows", "schedule")]
        for place in places:
            phone = open_page(place, phone=True)
            phone.get_by_role("row").filter(has_text="KeyError").wait_for()
            assert fits(phone) and phone.locator("main img").count() == 0
            phone.screenshot(path=pictures / f"failed-job-{places.index(place)}.png")
        expect(phone.get_by_role("link", name="View failed step")).to_be_in_viewport(ratio=1)
        assert accessibility_violations(page, places, False) == {}

        page.goto(event["url"])
        page.get_by_role("row").filter(has_text="KeyError").wait_for()
        page.screenshot(path=pictures / "failed-job-schedule.png")
        page.get_by_role("link", name="View failed step").click()
        page.get_by_text('raise KeyError("currency")').first.wait_for()
        before = Counter(run.task for run in shop.client.tasks.runs() if run.state == "success")
        (tmp_path / "fixed").touch()
        (retry := page.get_by_role("button", name="Retry failed steps…")).click()
        page.get_by_role("dialog").get_by_role("checkbox").press("Escape")
        expect(retry).to_be_focused()
        retry.click()
        page.get_by_role("dialog").get_by_role("checkbox").check()  # the errback has run
        page.get_by_role("dialog").get_by_role("button", name="Retry").click()
        page.get_by_text("The workflow succeeded after a retry of 1 failed step.").wait_for()
        after = Counter(run.task for run in shop.client.tasks.runs() if run.state == "success")
        added = after - before
        assert set(added.values()) == {1} and added.keys().isdisjoint({job.task, "shop.prepare"})
        eventually(lambda: receiver.states(subject) == ["firing", "resolved"], 60, "the resolution")


def test_retired_schedule_is_forgotten(open_page, shop):
    scheduler_of(shop.url, "shop", tick={"task": "shop.part", "schedule": 3600}).close()
    make_late(shop.client, "tick", 600)
    page = open_page(f"#/schedule?vhost={shop.vhost}")
    page.get_by_text("overdue by").wait_for()
    page.get_by_role("button", name="Forget…").click()
    page.get_by_role("button", name="Forget schedule").click()
    expect(page.get_by_text("No RaftMQ scheduler found")).to_be_visible()
