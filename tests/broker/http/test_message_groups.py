"""Tests that counting messages by group does not render them."""

from types import SimpleNamespace

from broker.http import message_groups
from broker.services.queues import views
from tests.broker.services.queues.clusters import BrowsingCluster, payload


def test_groups_render_only_dead_letters_and_read_short_pages(monkeypatch) -> None:
    shop, pages, rendered = BrowsingCluster(), [], []
    shop.publish_many([payload(f"task{number % 3}") for number in range(300)])
    shop.publish(payload("task0", **{"x-death": [{"reason": "rejected", "queue": "other"}]}))
    timeline_of = views.timeline_of
    monkeypatch.setattr(
        views, "timeline_of", lambda *given: rendered.append(given) or timeline_of(*given)
    )

    def call(build, timeout):
        page = shop.ask(build)
        pages.append(page["looked"])
        return page

    client = SimpleNamespace(call=call, address=SimpleNamespace(vhost="/"))
    found = message_groups.groups(client, "q", by="task,reason,routing_key")
    assert {(each.task, each.reason, each.routing_key): each.count for each in found.groups} == {
        **{(f"task{number}", "", "q"): 100 for number in range(3)},
        ("task0", "rejected", "q"): 1,
    }
    assert len(rendered) == 1
    assert pages == [125, 125, 51]
