"""Tests that commands and routes accept task IDs as editors and spreadsheets save them."""

import json
import uuid
from urllib.parse import quote

import pytest
from click.testing import CliRunner

from broker.cli import cli
from broker.client import Client
from broker.errors import ConfigError
from tests.end_to_end.http_calls import call, done

pytestmark = pytest.mark.slow

BOM = "\ufeff"


def padded(id):
    return f"{BOM} {id}\xa0\r"


class Site:
    def __init__(self, cluster):
        self.node, self.vhost = cluster.nodes[0], uuid.uuid4().hex
        self.url = f"{cluster.url.rstrip('/')}/{self.vhost}"
        self.client = Client(self.url)
        self.client.declare_queue("work")

    def send(self, id):
        body = {"task": "t", "queue": "work", "task_id": id, "vhost": self.vhost}
        return done(self.node, "POST", "/tasks", body)["task_id"]

    def run(self, line, *ids):
        words = [each for word in line.split() for each in (ids if word == "ID" else [word])]
        result = CliRunner().invoke(cli, [*words, "--url", self.url])
        return result.exit_code, result.output, result.exception

    def queued(self):
        return [each.task_id for each in self.client.browse("work").messages]


@pytest.fixture
def site(single):
    site = Site(single)
    with site.client:
        yield site


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("task show ID --json", '"QUEUED"'),
        ("task stages ID --json", '"running"'),
        ("task list --state queued --task-id ID --json", '"job-1"'),
        ("task list --state queued --root-id ID --json", '"job-1"'),
        ("task list --state queued ID --json", '"job-1"'),
        ("task stack ID", "it is in queue 'work'"),
        ("task terminate ID --yes", "it is in queue 'work'"),
        ("task forget ID --yes", "deleted the result of task 'job-1'"),
        ("task retry ID", "task 'job-1' has not finished"),
        ("task retry --workflow ID --dry-run", "no failed steps of this workflow"),
        ("queue browse work --id ID --json", '"job-1"'),
        ("queue purge work --id ID --yes", "1 message"),
    ],
)
def test_command_trims_id(site, line, expected):
    site.send("job-1")
    site.client.results.put("celery-task-meta-job-1", b'{"status": "PENDING"}')
    assert expected in site.run(line, padded("job-1"))[1]


def test_routes_trim_ids(site):
    assert site.send(padded("job-1")) == "job-1"
    id, vhost = quote(padded("job-1")), site.vhost
    assert done(site.node, "GET", f"/tasks/{id}?vhost={vhost}")["state"] == "QUEUED"
    assert done(site.node, "GET", f"/queues/{vhost}/work/messages?task_id={id}")["messages"]
    assert "'job-1'" in json.dumps(call(site.node, "POST", f"/tasks/{id}/again", {"vhost": vhost}))
    path = f"/queues/{vhost}/work/delete"
    assert call(site.node, "POST", path, {"task_id": BOM})[0] == 400
    assert done(site.node, "POST", path, {"task_id": padded("job-1")})["done"] == 1


@pytest.mark.parametrize(
    "line",
    [
        "task erase --task-id ID --yes",
        "task erase --text ID --yes",
        "task retry --workflow ID --yes",
        "queue purge work --id ID --yes",
    ],
)
def test_blank_id_does_not_select_everything(site, line):
    site.send("job-1")
    assert isinstance(site.run(line, padded(""))[2], ConfigError)
    assert site.queued() == ["job-1"]
