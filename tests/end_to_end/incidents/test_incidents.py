"""Causes each incident of the table, and checks that all channels report it until it is fixed."""

import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from broker.config import variable
from broker.health.observations import RULES_BY_NAME
from broker.health.sections import help_for
from tests.end_to_end.cluster.members import wait_settled
from tests.end_to_end.incidents import channels
from tests.end_to_end.incidents.deployment import WAIT_S, Deployment
from tests.end_to_end.incidents.healthy_day import CHECK_MS, healthy_day
from tests.end_to_end.incidents.table import INCIDENTS, OUTAGE, REGULAR, Incident
from tests.support.celery_worker import WORKERS
from tests.support.cluster import NODES, READY_S, ROOT, eventually, python_environment

AT_ONCE = 4
HEALTHY_DAY = Incident(healthy_day, size=3, settings={"webhook_check_ms": CHECK_MS})
ROWS = [row._replace(link=row.link or title) for title, rows in INCIDENTS.items() for row in rows]


def test_every_runbook_section_has_an_incident():
    runbook = (ROOT / "docs/operations/runbook.md").read_text()
    sections = set(re.findall("^## (.+)", runbook, re.MULTILINE))
    assert sections and not [title for title in sections if not INCIDENTS.get(title)]
    assert len({row.name for row in ROWS}) == len(ROWS)
    assert all(bool(row.checks) != bool(row.undetectable) for row in ROWS)


def play(row: Incident, directory: Path) -> None:
    with Deployment(directory, row.size) as site:
        site.settings.update({variable(name): str(value) for name, value in row.settings.items()})
        row.prepare(site)
        site.start()
        site.wait_ready()
        if row.size > 1:
            wait_settled(site)
        site.set_webhooks()
        channels.wait_for_heartbeats(site)
        with closing(row.scenario(site)) as steps:
            next(steps)
            assert_reported(site, row)
            next(steps, None)
        channels.wait_reported(site)
        channels.wait_for_heartbeats(site)


def assert_reported(site: Deployment, row: Incident) -> None:
    checks, used = row.checks.split(), channels.CHANNELS
    if row.no_webhook:
        channels.wait_for_missed_heartbeats(site)
        used = (channels.dashboards, channels.doctor)
    optional = set(row.optional.split())
    if OUTAGE in row.checks:  # the sessions of clients that have just left cannot expire
        optional.add("RaftMQClientsLost")
    section = f"#{row.link.lower().replace(' ', '-')}"

    def has_link(place, warning) -> bool:
        if place == "the webhook":  # it keeps the first cause, such as a node that was starting
            return warning["help"].endswith(help_for(RULES_BY_NAME[checks[0]], warning["text"]))
        return warning.get("help", section).endswith(section)

    def names_the_cause() -> bool:
        reports = channels.wait_reported(site, set(checks), optional, used)
        own = [(place, e) for place, found in reports for e in found if e["check"] in checks[:1]]
        return all(has_link(*each) for each in own)

    eventually(names_the_cause, WAIT_S, f"a link to {section}")


@pytest.fixture(scope="module")
def outcomes(request, tmp_path_factory):
    """Play the selected rows a few at a time, because each spends most of its time waiting."""
    for starter in (NODES, WORKERS):  # threads would race to start the fork servers
        starter.run([sys.executable, "-c", ""], cwd=ROOT, env=python_environment(), timeout=READY_S)
    own = [item for item in request.session.items if item.path == request.path]
    rows = [item.callspec.params["row"] for item in own if "row" in item.fixturenames]
    with ThreadPoolExecutor(AT_ONCE) as pool:
        yield {row.name: pool.submit(play, row, tmp_path_factory.mktemp(row.name)) for row in rows}
        pool.shutdown(cancel_futures=True)


def case(row: Incident):
    return pytest.param(row, id=row.name, marks=() if row.scenario in REGULAR else pytest.mark.long)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("row", [HEALTHY_DAY], ids=[HEALTHY_DAY.name])
def test_routine_events_send_no_notification(outcomes, row):
    outcomes[row.name].result()


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("row", [case(row) for row in ROWS])
def test_incident_is_reported_until_it_is_fixed(outcomes, row):
    outcomes[row.name].result()
