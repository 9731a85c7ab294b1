"""The routine events of a day, none of which may cause a notification."""

import json

from tests.end_to_end.incidents.channels import notifications, wait_for_heartbeats, wait_reported
from tests.end_to_end.incidents.deployment import WAIT_S, Deployment
from tests.support.cluster import eventually

CHECK_MS = 4000
"""Shortens the webhook's delays only so far that a busy machine can restart a node within them."""


def healthy_day(site: Deployment):
    for _ in _routine_events(site):
        wanted = {note: site.count(note) + 5 for note in ("done", "retried", "declined", "report")}
        for task in ("work", "flaky", "decline", "nightly"):
            site.send(task, 5)
        for note, total in wanted.items():
            site.wait_for(note, total)
        site.skip(20)  # the skips add up, so that an entry which is no longer sent becomes late
        _wait_for_scheduler(site)
        site.wait_for("kept", site.count("kept") + 1)
    wait_reported(site)
    wait_for_heartbeats(site, 2)
    yield
    assert [each for each in notifications(site) if each["name"] != "file_limit"] == []


def _wait_for_scheduler(site: Deployment) -> None:
    """Wait until it has sent the skipped runs. Otherwise the skips would make it really late."""

    def listing() -> dict:
        code, body = site.nodes[0].http("/schedule", WAIT_S)
        return json.loads(body) if code == 200 else {}

    def has_caught_up() -> bool:
        entries = listing().get("entries", ())
        return any(each["name"] == "kept" and each["next_ms"] > now_ms for each in entries)

    now_ms = eventually(listing, WAIT_S, "the schedule")["now_ms"]
    eventually(has_caught_up, WAIT_S, "the scheduler to catch up")


def _routine_events(site: Deployment):
    worker, beat = site.worker(), site.beat("kept", "removed", "paused")
    site.run("schedule set books nightly --app shop --every 1m")
    site.run("schedule set deleted work --app shop --every 5")
    site.wait_for("removed")
    yield
    site.run("schedule pause paused")
    site.run("schedule delete deleted --yes")
    beat.terminate()
    beat.wait(WAIT_S)
    site.beat("kept", "paused", "added")
    site.wait_for("added")
    yield
    site.send("flaky", 5)
    assert worker.stop(WAIT_S) == 0
    site.worker(has_new_task=True)
    site.send("new")
    site.wait_for("new")
    yield
    extra = [site.worker(threads=4, has_new_task=True) for _ in range(2)]
    yield
    site.send(times=50)
    assert [each.stop(WAIT_S) for each in extra] == [0, 0]
    site.run("backup shop.backup --every 1d")
    yield
    for node in site.nodes:
        site.reboot(node)
        yield
