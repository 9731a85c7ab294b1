"""Reads and compares the warnings of `raftmq doctor`, the dashboard and the webhook."""

import json
import time
from collections.abc import Callable, Iterator, Set

from broker.health.announcements import MINUTE
from tests.end_to_end.incidents.deployment import WAIT_S, Deployment
from tests.support.cluster import eventually

Reports = Iterator[tuple[str, list[dict]]]
"""The name of each place that was queried, and its warnings with `check` and `text`."""
Channel = Callable[[Deployment], Reports]

OF_THE_HOST = {"round_trips", "file_limit", "RaftMQLeadersChange"}
"""Checks that correctly report an overloaded test machine, and are therefore ignored."""


def _failure(text: str) -> list[dict]:
    return [{"check": "no response", "text": text}]


def doctor(site: Deployment) -> Reports:
    done = site.attempt("doctor --json")
    found = json.loads(done.stdout)["findings"] if done.stdout else _failure(done.stderr)
    assert bool(done.returncode) == bool(found), done
    yield "doctor", found


def dashboards(site: Deployment) -> Reports:
    """Query every node that serves the dashboard, because an operator may open any of them."""
    answers = {node: node.http("/overview", 20.0) for node in site.responsive}
    serving = {node: body for node, (code, body) in answers.items() if code == 200}
    if not serving:
        yield "the dashboard", _failure(str([*answers.values()]))
    for node, body in serving.items():
        found = json.loads(body)["findings"]
        if node.http("/ready", 20.0)[0] == 200:
            code, more = node.http("/schedule/warnings", 20.0)  # the page adds these itself
            found += json.loads(more) if code == 200 else _failure(str(more))
        yield f"the dashboard of {node.id}", found


def notifications(site: Deployment) -> list[dict]:
    """Return the webhook's events in order, without those of a repeated message."""
    events = {each["id"]: each for got in site.webhook.requests for each in got.message["events"]}
    return list(events.values())


def webhook(site: Deployment) -> Reports:
    latest = {(each["name"], each["subject"], each["vhost"]): each for each in notifications(site)}
    firing = (each for each in latest.values() if each["state"] == "firing")
    yield "the webhook", [{**e, "check": e["name"], "text": e["summary"]} for e in firing]


CHANNELS = (webhook, dashboards, doctor)
"""The cheapest come first, because a comparison ends at the first difference."""


def wait_reported(
    site: Deployment,
    checks: Set[str] = frozenset(),
    optional: Set[str] = frozenset(),
    channels: tuple[Channel, ...] = CHANNELS,
) -> list[tuple[str, list[dict]]]:
    """Wait until all channels report exactly these checks in one pass, and return their reports."""

    def read() -> Reports:
        return (report for channel in channels for report in channel(site))

    deadline = time.monotonic() + WAIT_S
    while time.monotonic() < deadline:
        reports = []
        for place, found in read():
            if {each["check"] for each in found} - optional - OF_THE_HOST != checks:
                break
            reports.append((place, found))
        else:
            return reports
        time.sleep(0.5)
    lines = [f"{place}: {[(e['check'], e['text']) for e in found]}" for place, found in read()]
    raise AssertionError("\n".join([f"expected {sorted(checks)} in {site.directory}", *lines]))


def wait_for_heartbeats(site: Deployment, count: int = 1) -> None:
    wanted = len(site.heartbeat.requests) + count
    eventually(lambda: len(site.heartbeat.requests) >= wanted, WAIT_S, "a heartbeat")


def wait_for_missed_heartbeats(site: Deployment) -> None:
    """Wait until a dead man's switch with the manual's timeout of five intervals would fire."""
    timeout_s = 5 * MINUTE * int(site.settings["RAFTMQ_WEBHOOK_CHECK_MS"]) / 1000
    beats = site.heartbeat.requests
    eventually(lambda: time.monotonic() - beats[-1].at > timeout_s, WAIT_S, "the heartbeat to stop")
