"""Tests that commands exit with 1, and HTTP responses say so, if they leave work undone."""

import json
import uuid

import pytest
from click.testing import CliRunner

from broker.actions.bindings import UnbindQueue
from broker.actions.queues import ResumeQueue
from broker.actions.tasks import pauses
from broker.actions.tasks.revoke import RevokeTasks
from broker.cli import cli
from broker.client import Client, Outcome
from broker.errors import DeadlineExceeded
from broker.http.messages import MessageChoice, change_messages
from tests.end_to_end.operations import TASK, publish
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def url(single):
    return f"{single.url.rstrip('/')}/{uuid.uuid4().hex}"


@pytest.fixture
def client(url):
    with Client(url) as client:
        client.declare_queue("work")
        yield client


@pytest.fixture
def command(url):
    return lambda *words: CliRunner().invoke(cli, [*map(str, words), "--url", url])


def assert_incomplete(done):
    assert (done.exit_code, json.loads(done.stdout)["incomplete"]) == (1, True), done.output


def test_change_that_skips_a_message_is_incomplete(client, command):
    publish(client, "work", 2)
    held = client.channel().get("work").message.id
    (ready,) = (each.id for each in client.browse("work").messages)
    assert command("message", "requeue", "work", ready, "--yes").exit_code == 0
    assert command("message", "delete", "work", held, "--dry-run").exit_code == 0
    assert command("message", "delete", "work", held).exit_code == 1
    assert_incomplete(command("message", "delete", "work", held, "--yes", "--json"))
    done = command("message", "delete", "work", ready, 1, "--yes", "--json")
    assert_incomplete(done)
    assert json.loads(done.stdout)["not_found"] == ["1"]
    for ids in ((held,), (ready,)):
        assert change_messages(client, "work", MessageChoice(ids=ids), verb="delete").incomplete
    assert command("queue", "purge", "work", "--yes").exit_code == 0


def test_redrive_finds_parked_task_by_its_id(client, command):
    client.declare_queue("parks", arguments={"x-dead-letter-exchange": "missing"})
    (id,) = publish(client, "parks")
    channel = client.channel()
    channel.settle([channel.get("parks")], Outcome.DROP)
    eventually(lambda: client.browse("parks", "parked").messages, 20, "the dead letter")
    assert command("queue", "redrive", "parks", "--id", id, "--yes").exit_code == 0
    assert [each.task_id for each in client.browse("parks").messages] == [id]


def test_revocation_of_unsent_task_is_incomplete(client, command):
    first, second = publish(client, "work", 2)
    assert command("task", "revoke", first, "--yes").exit_code == 0
    assert_incomplete(command("task", "revoke", "unsent", "--yes", "--json"))
    assert RevokeTasks(("unsent",)).act(client).incomplete
    done = command("task", "revoke", second, "unsent", "--yes")
    assert done.exit_code == 1 and "no message was found for unsent" in done.stdout
    client.results.put("celery-task-meta-earlier", b'{"status": "REVOKED"}', ttl=60)
    assert command("task", "revoke", "earlier", "--yes").exit_code == 0


def test_discard_beyond_its_limit_is_incomplete(client, command, monkeypatch):
    monkeypatch.setattr(pauses, "DISCARDED_MAX", 1)
    client.declare_queue("more")
    client.pause_task(TASK)
    for queue in ("work", "more"):
        publish(client, queue)
        client.channel().consume(queue)  # sets the call aside
    eventually(lambda: pauses.ListPausedTasks().act(client)[0].count == 2, 20, "both calls")
    assert_incomplete(command("task", "discard", TASK, "--yes", "--json"))
    assert command("task", "discard", TASK, "--yes").exit_code == 0


def test_resume_under_pausing_policy_is_incomplete(client, command):
    assert not ResumeQueue("work").act(client).incomplete
    client.set_policy("stop", "^work$", {"paused": True})
    eventually(lambda: ResumeQueue("work").act(client).incomplete, 20, "the policy")
    assert command("queue", "resume", "work").exit_code == 1


def test_unbind_that_leaves_a_binding_is_incomplete(client, command):
    client.declare_exchange("events", "headers")
    client.bind_queue("work", "events", arguments={"kind": "a"})
    assert UnbindQueue(name="work", exchange="events").act(client).incomplete
    words = ("queue", "unbind", "work", "events")
    assert command(*words).exit_code == 1
    assert command(*words, "--argument", "kind=a").exit_code == 0


def test_role_that_a_wider_grant_overrides_is_not_reported_as_changed(client, command):
    name = uuid.uuid4().hex
    client.add_user(name, {"*": "app", "shop": "operator"})
    assert command("user", "grant", name, "--role", "app", "--vhost", "shop").exit_code == 0
    assert command("user", "grant", name, "--role", "monitor", "--vhost", "shop").exit_code == 1
    assert command("user", "revoke", name, "--vhost", "shop").exit_code == 1
    assert command("user", "revoke", name, "--vhost", "*").exit_code == 0
    client.delete_user(name)


def test_import_that_skips_an_entry_is_incomplete(client, command, tmp_path):
    file = tmp_path / "definitions.json"
    file.write_text(
        json.dumps({"queues": [{"name": "s", "arguments": {"x-queue-type": "stream"}}]})
    )
    assert_incomplete(command("definitions", "import", file, "--json"))


def test_interrupted_import_shows_the_passwords_that_it_set(client, command, tmp_path, monkeypatch):
    def add_first_user(self, name, *others):
        if name != names[0]:
            raise DeadlineExceeded("no response")
        return add_user(self, name, *others)

    names, add_user = [f"{n}-{uuid.uuid4().hex}" for n in range(3)], Client.add_user
    monkeypatch.setattr(Client, "add_user", add_first_user)
    file = tmp_path / "definitions.json"
    file.write_text(json.dumps({"users": [{"name": e, "grants": {"/": "app"}} for e in names]}))
    done = command("definitions", "import", file, "--json")
    assert_incomplete(done)
    assert list(json.loads(done.stdout)["passwords"]) == names[:1]
    client.delete_user(names[0])
