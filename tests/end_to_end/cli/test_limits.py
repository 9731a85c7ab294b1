"""Tests each limit from both sides, through the Python client, the commands and the HTTP API."""

import json
import re
import uuid
from base64 import b64encode
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from broker.client import Client, Content, TaskFilter
from broker.client.schedule_store import REQUESTED_RUNS_MAX
from broker.core.metadata.users import USERS_MAX, Access
from broker.core.shard.contract import Context
from broker.core.shard.limits import Limits
from broker.errors import RaftMQError, refusal
from broker.http.responses import exception_response
from broker.protocol import headers_of
from broker.tasks.model.headers import build_run_record
from broker.wire.access import UserPut
from broker.wire.mutes import MUTES_PER_VHOST_MAX
from broker.wire.set_aside import PAUSES_PER_VHOST_MAX
from broker.wire.task_ends import EndState, encode_end
from tests.broker.cli.runner import run  # noqa: F401
from tests.end_to_end.http_calls import call, done
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

MIB = 1 << 20
SETTINGS = {"max-length": 1}


class Limit(NamedTuple):
    """Three ways of making one request. Each takes a string whose length or value varies."""

    python: Callable[[Client, str], object] | None
    command: str | None  #: `{}` stands for the string
    http: Callable[[str], tuple[Any, ...]] | None


def take_lock(client, name="door", **options):
    with client.lock(name, **options):
        pass


def shared(**options):
    return {"mode": "shared", "ttl": 1, **options}


QUEUE = Limit(
    lambda c, x: c.declare_queue(x), "queue create {}", lambda x: ("PUT", f"/queues/%2F/{x}", {})
)
EXCHANGE = Limit(
    lambda c, x: c.declare_exchange(x),
    "exchange create {}",
    lambda x: ("PUT", f"/exchanges/%2F/{x}", {}),
)
BINDING = Limit(
    lambda c, x: c.bind_queue("q", "amq.direct", x),
    "queue bind q amq.direct --routing-key {}",
    lambda x: ("POST", "/queues/%2F/q/bind", {"exchange": "amq.direct", "routing_key": x}),
)
POLICY = Limit(
    lambda c, x: c.set_policy(x, "^none$", SETTINGS),
    "policy set {} ^none$ max-length=1",
    lambda x: ("PUT", f"/policies/%2F/{x}", {"pattern": "^none$", "settings": SETTINGS}),
)
PAUSE = Limit(
    lambda c, x: c.pause_task(x),
    "task pause {} --force",
    lambda x: ("POST", "/tasks/pause", {"name": x, "force": True}),
)
SIZES = {
    "queue name": (255, QUEUE),
    "exchange name": (255, EXCHANGE),
    "routing key": (255, BINDING),
    "policy name": (255, POLICY),
    "paused task name": (255, PAUSE),
    "policy pattern": (
        255,
        Limit(
            lambda c, x: c.set_policy("p", x, SETTINGS),
            "policy set p {} max-length=1",
            lambda x: ("PUT", "/policies/%2F/p", {"pattern": x, "settings": SETTINGS}),
        ),
    ),
    "message body": (
        16 * MIB,
        Limit(
            lambda c, x: c.publish(Content({}, {}, x.encode()), "", "q"),
            "publish q {}",
            lambda x: ("POST", "/queues/%2F/q/publish", {"base64": b64encode(x.encode()).decode()}),
        ),
    ),
    "queue arguments": (
        MIB - 8,  # the encoding of the table takes the rest
        Limit(
            lambda c, x: c.declare_queue("large", arguments={"a": x}),
            "queue create large --argument a={}",
            lambda x: ("PUT", "/queues/%2F/large", {"arguments": {"a": x}}),
        ),
    ),
    "fairness key": (
        255,
        Limit(
            lambda c, x: c.set_key("q", x, weight=2),
            "key set q {} --weight 2",
            lambda x: ("PUT", "/queues/%2F/q/keys", {"key": x, "weight": 2}),
        ),
    ),
    "unique task ID": (
        255,
        Limit(
            None,
            "task send t --queue q --unique {}",
            lambda x: ("POST", "/tasks", {"task": "t", "queue": "q", "unique": x}),
        ),
    ),
    "sent task name": (
        255,
        Limit(
            None, "task send {} --queue q", lambda x: ("POST", "/tasks", {"task": x, "queue": "q"})
        ),
    ),
    "task ID": (
        495,
        Limit(
            lambda c, x: c.results.put(f"celery-task-meta-{x}", b"{}"),
            None,
            lambda x: ("POST", "/tasks", {"task": "t", "queue": "q", "task_id": x}),
        ),
    ),
    "search text": (
        500,
        Limit(
            lambda c, x: c.tasks.history(TaskFilter(text=x)),
            "task failures --text {}",
            lambda x: ("GET", f"/history?text={x}"),
        ),
    ),
    "application name": (
        255,
        Limit(
            None,
            "schedule set e t --every 1h --app {}",
            lambda x: ("PUT", "/schedule/%2F/e", {"task": "t", "every": "1h", "app": x}),
        ),
    ),
    "cache key": (
        512,
        Limit(
            lambda c, x: c.cache("c").put(x, 1),
            "cache show {} --cache c",
            lambda x: ("PUT", f"/caches/%2F/c/values/{x}", {"value": 1}),
        ),
    ),
    "lock name": (
        256,
        Limit(
            take_lock,
            "lock break {} --yes",
            lambda x: ("POST", f"/locks/%2F/{x}/acquire", shared()),
        ),
    ),
    "lock domain": (
        256,
        Limit(
            lambda c, x: take_lock(c, domain=x),
            "lock list --domain {}",
            lambda x: ("POST", "/locks/%2F/door/acquire", shared(domain=x)),
        ),
    ),
    "lock note": (
        256,
        Limit(
            lambda c, x: take_lock(c, note=x),
            None,
            lambda x: ("POST", "/locks/%2F/door/acquire", shared(note=x)),
        ),
    ),
}
COUNTS = {
    "queues_max": QUEUE,
    "exchanges_max": EXCHANGE,
    "bindings_max": BINDING,
    "policies_max": POLICY,
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("limits"), nodes=1) as cluster:
        cluster.wait_settled()
        done(cluster.nodes[0], "PUT", "/queues/%2F/q", {})
        yield cluster


@pytest.fixture
def interfaces(cluster, run):  # noqa: F811
    """Return a function that yields a limit's requests. Each returns its error message, or ""."""

    def python(limit, value):
        try:
            limit.python(client, value)
        except RaftMQError as error:
            return str(error)
        return ""

    def command(limit, value):
        words = [word.replace("{}", value) for word in limit.command.split()]
        result = run(*words, "--url", cluster.url)
        return result.err if result.code else ""

    def http(limit, value):
        status, answer = call(cluster.nodes[0], *limit.http(value))
        assert status < 500, answer  # a client would retry it
        return "" if status == 200 else answer["error"]

    with Client(cluster.url) as client:
        yield lambda limit: [
            send for send, given in zip((python, command, http), limit, strict=True) if given
        ]


@pytest.mark.parametrize("name", SIZES)
def test_size_limit_is_the_same_in_every_interface(interfaces, name):
    most, limit = SIZES[name]
    stated = MIB if name == "queue arguments" else most
    for send in interfaces(limit):
        assert send(limit, "x" * most) == "", send.__name__
        assert re.search(rf"\b{stated}\b", send(limit, "x" * (most + 1))), send.__name__


@pytest.mark.parametrize("name", COUNTS)
def test_cluster_limit_is_named_and_not_retryable(cluster, interfaces, name):
    node, limit = cluster.nodes[0], COUNTS[name]
    default = done(node, "GET", "/cluster/limits")[name]
    for send in interfaces(limit):
        with Client(cluster.url) as client:
            used = {each[0]: each[1] for each in client.inspect("allowance")["usage"]}[name]
        done(node, "POST", "/cluster/limits", {name: used + 1})
        assert send(limit, uuid.uuid4().hex) == "", send.__name__
        assert f"limit of {used + 1} " in (error := send(limit, "beyond")) and name in error
    assert call(node, *limit.http("beyond"))[0] == 409
    done(node, "POST", "/cluster/limits", {name: default})


@pytest.mark.parametrize(
    ("most", "path", "body"),
    [
        (PAUSES_PER_VHOST_MAX, "/tasks/pause", lambda n: {"name": f"t{n}", "force": True}),
        (
            MUTES_PER_VHOST_MAX,
            "/warnings/mute",
            lambda n: {
                "check": "RaftMQTasksFail",
                "duration": "1h",
                "task": f"t{n}",
                "force": True,
            },
        ),
        (REQUESTED_RUNS_MAX, "/schedule/fixed/e/run", None),
    ],
)
def test_fixed_limit_is_not_retryable(cluster, most, path, body):
    node = cluster.nodes[0]
    done(node, "PUT", "/schedule/fixed/e", {"task": "t", "every": "1h", "app": "shop"})
    bodies = [{**body(n), "vhost": "fixed"} if body else {} for n in range(most + 1)]
    for each in bodies[:-1]:
        done(node, "POST", path, each)
    status, answer = call(node, "POST", path, bodies[-1])
    assert status == 409 and str(most) in answer["error"]
    if path == "/tasks/pause":
        assert call(node, "POST", path, {**bodies[-1], "dry_run": True}) == (status, answer)


def test_full_cache_is_not_retryable(cluster):
    node, name = cluster.nodes[0], "cache_keys_per_shard_max"
    default = done(node, "GET", "/cluster/limits")[name]
    done(node, "POST", "/cluster/limits", {name: 1})
    paths = (f"/caches/%2F/full/values/{number}" for number in range(10_000))
    answers = (call(node, "PUT", path, {"value": 1}) for path in paths)
    status, answer = next(each for each in answers if each[0] != 200)
    done(node, "POST", "/cluster/limits", {name: default})
    assert status == 409 and name in answer["error"]


def test_full_schedule_is_not_retryable(tmp_path):
    with Cluster(tmp_path, nodes=1, settings={"RAFTMQ_BODY_BYTES_MAX": "4096"}) as cluster:
        cluster.wait_settled()
        entry = {"task": "t", "every": "1h", "app": "shop", "args": ["x" * 2500]}
        answers = (call(cluster.nodes[0], "PUT", f"/schedule/%2F/{n}", entry) for n in range(1000))
        status, answer = next(each for each in answers if each[0] != 200)
    assert status == 409 and "4096" in answer["error"]


def test_user_limit_is_not_retryable():
    users = Access(Context(0, 1, lambda *_: 0, Limits()))
    for number in range(USERS_MAX + 1):
        rejection = users.put(UserPut(0, 0, 0, str(number), None, 0, {}, True))
        assert (rejection is None) == (number < USERS_MAX)
    assert exception_response(refusal(rejection.code, rejection.text)).status == 409


def test_full_queue_is_retryable(cluster):
    arguments = {"x-max-length": 0, "x-overflow": "reject-publish"}
    done(cluster.nodes[0], "PUT", "/queues/%2F/full", {"arguments": arguments})
    assert call(cluster.nodes[0], "POST", "/queues/%2F/full/publish", {"body": "x"})[0] == 503


@pytest.mark.parametrize("verb", ["revoke", "dismiss"])
def test_route_takes_as_many_task_ids_as_its_command(cluster, verb):
    node, ids = cluster.nodes[0], [str(uuid.uuid4()) for _ in range(2000)]
    done(node, "POST", "/tasks", {"task": "t", "queue": "q", "task_id": ids[-1]})
    for dry_run in (True, False):
        answer = done(node, "POST", f"/tasks/{verb}", {"task_ids": ids, "dry_run": dry_run})
        assert (answer["removed"], answer["not_found"]) == (1, ids[:-1])

    def records():
        return [each for each in done(node, "GET", "/audit") if each["did"] == f"{verb} tasks"]

    eventually(records, 10, "the audit record")
    assert [each["what"] for each in records()] == [{"task_ids": 2000}]


@pytest.mark.parametrize(
    ("path", "body", "limit"),
    [
        ("/tasks/revoke", {"task_ids": ["x" * 23 * MIB]}, "23,483,733 bytes"),
        ("/tasks/pause", {"name": "x" * MIB}, "65,536 bytes"),
    ],
    ids=["large", "small"],
)
def test_oversized_request_is_told_its_limit(cluster, path, body, limit):
    status, answer = call(cluster.nodes[0], "POST", path, body)
    assert status == 413 and limit in answer["error"]


@pytest.mark.parametrize(
    ("command", "start"),
    [
        ("task list --text {}", "--text has 5,000 characters; the limit is 500"),
        ("task retry --text {}", "--text has 5,000 characters; the limit is 500"),
        ("task list {}", "WORDS has 5,000 characters; the limit is 500"),
        ("task erase --exact-task {}", "--exact-task has 5,000 characters; the limit is 255"),
        ("task show {}", "the task ID has 5000 bytes; the limit is 495"),
        ("task send t --queue {}", "--queue has 5,000 characters; the limit is 255"),
        ("queue move q --to {}", "--to has 5000 bytes; the limit is 255"),
    ],
)
def test_error_names_the_parameter_of_the_command(cluster, run, command, start):  # noqa: F811
    words = command.replace("{}", "x" * 5000).split()
    assert run(*words, "--url", cluster.url).err.startswith(f"raftmq: {start}")


@pytest.mark.parametrize(
    ("path", "body", "message"),
    [
        ("/tasks", {"task": "t" * 256}, "task is too long; the limit is 255 characters"),
        ("/tasks", {"task": ""}, "task is empty"),
        ("/tasks", {"task": "t", "task_id": "é" * 248}, "task ID has 496 bytes; the limit is 495"),
        ("/queues/%2F/q/delete", {"ids": [1] * 1001}, "ids is too long; the limit is 1,000 items"),
    ],
)
def test_http_error_states_a_length_limit_in_words(cluster, path, body, message):
    status, answer = call(cluster.nodes[0], "POST", path, body)
    assert status == 400 and message in answer["error"]


def test_longest_task_id_has_a_timeline(cluster, run):  # noqa: F811
    node, id = cluster.nodes[0], "i" * 495

    def assert_shown(state):
        story = done(node, "GET", f"/tasks/{id}/story")
        assert (story["id"], story["task"]["state"]) == (id, state)
        assert done(node, "GET", f"/tasks/{id}/stages")["stages"] == []  # it is in no workflow
        assert run("task", "show", id, "--timeline", "--url", cluster.url).code == 0

    done(node, "PUT", "/queues/%2F/long", {})
    done(node, "POST", "/tasks", {"task": "t", "queue": "long", "task_id": id})
    assert_shown("waiting")
    with Client(cluster.url) as client:
        client.channel().consume("long")
        taken = client.next_event(10)
        record = build_run_record(headers_of(taken.message.payload), EndState.FAILURE, 1)
        taken.end = encode_end(record)
        taken.ack()
        eventually(lambda: list(client.tasks.runs(TaskFilter(task_id=id))), 10, "the run")
    assert_shown("failure")


@pytest.mark.parametrize("flags", [("--dry-run",), ()])
def test_import_beyond_a_limit_changes_nothing(cluster, run, tmp_path, flags):  # noqa: F811
    def load(count, **more):
        queues = [{"name": f"imported {number}"} for number in range(count)]
        (tmp_path / "in.json").write_text(json.dumps({"queues": queues, **more}))
        return run("definitions", "import", "in.json", *flags, "--url", cluster.url)

    node = cluster.nodes[0]
    with Client(cluster.url) as client:
        client.declare_queue(exclusive=True)  # it counts, although no export has it
        used = len(client.inspect("queues"))
        for result in (load(10_001 - used), load(3, limits={"queues_max": used + 2})):
            assert result.code == 1 and "(queues_max)" in result.err
        assert len(client.inspect("queues")) == used
        assert load(3, limits={"queues_max": used + 3}).code == 0
    done(node, "POST", "/cluster/limits", {"queues_max": 10_000})
