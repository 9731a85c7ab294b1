"""Plants secrets in tasks' arguments, errors and tenant, and searches every interface for them.

The `app` role of the tasks' virtual host may see all three. The `monitor` role may see the tenant,
which is a name. Other virtual hosts, anonymous requests, the webhook and the logs get none.

Routes, commands and operations come from the product's own tables, so new ones are searched too.
"""

import re
import zlib
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, urlencode

import click
import pytest
from click.testing import CliRunner

from broker import protocol as p
from broker.actions.tasks.new_task import NewTask, build_task_message
from broker.cli import cli
from broker.client import Client
from broker.core.metadata.listing import FILTERS
from broker.core.sessions.inspector import KINDS
from broker.core.sessions.roles import MINIMUM_ROLE
from broker.errors import AccessRefused, NotFound
from broker.http.cookies import COOKIE, node_cookie
from broker.http.endpoints import Endpoint
from broker.wire.access import Role
from broker.wire.mutes import MUTES
from broker.wire.tasks import COARSE_MS, FINE_MS
from docgen.reference.pages import endpoints
from tests.end_to_end.http_calls import ADMIN, WAIT_S, ask, basic, client_of
from tests.end_to_end.personal_data.secrets_app import ARGUMENT, ERROR, TENANT, create_app
from tests.support.celery_worker import Worker
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import Cluster, eventually
from tests.support.long_variants import long_case
from tests.support.receiver import Receiver

pytestmark = pytest.mark.slow

SECRETS = frozenset((ARGUMENT, ERROR, TENANT))
FAILED, RUNNING, RETRYING, DONE, LOST = TASK_IDS = ("failed", "running", "retrying", "done", "lost")
QUEUES = ("celery", "waiting", "expired")
WORKER = "w1@test"


class User(NamedTuple):
    grants: dict[str, str]
    vhost: str
    may_see: frozenset[str]


USERS = {
    "shop": User({"shop": "app"}, "shop", SECRETS),
    "looker": User({"shop": "monitor"}, "shop", frozenset({TENANT})),
    "prometheus": User({"*": "monitor", "other": "app"}, "shop", frozenset({TENANT})),
    "rival": User({"other": "operator"}, "other", frozenset()),
}
OUTSIDERS = ("looker", "prometheus", "rival")


class Shop(NamedTuple):
    cluster: Cluster
    receiver: Receiver

    def url(self, user: str) -> str:
        return f"raftmq://{user}:right@{self.cluster.nodes[0].address}/{USERS[user].vhost}"

    def get(self, path: str, user: str = "shop"):
        status, body, _ = ask(self.cluster.nodes[0], path, basic(user))
        assert status == 200, body
        return body


def secrets_in(shown: object) -> set[str]:
    return {each for each in SECRETS if each in str(shown)}


def assert_shown(outputs: dict[str, object], expected: frozenset[str] | set[str]) -> None:
    """Assert that the outputs contain each of the expected secrets somewhere, and no other."""
    found = {where: secrets_in(shown) for where, shown in outputs.items()}
    assert {where: each - expected for where, each in found.items() if each - expected} == {}
    assert set().union(*found.values()) == expected


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    directory = tmp_path_factory.mktemp("secrets")
    trust = Authority(directory / "ca").issue("node", "127.0.0.1", "localhost")
    settings = {**secured_by(trust), "RAFTMQ_WEBHOOK_CHECK_MS": "100", "no_proxy": "*"}
    with Receiver() as receiver, Cluster(directory, settings=settings) as cluster:
        cluster.wait_settled()
        with client_of(cluster) as admin:
            for name, user in USERS.items():
                admin.add_user(name, user.grants, "right")
        assert ask(cluster.nodes[0], "/webhooks", ADMIN, "PUT", {"url": receiver.url})[0] == 200
        made = Shop(cluster, receiver)
        how = {"application": "tests.end_to_end.personal_data.secrets_app", "concurrency": 2}
        with (
            create_app(made.url("shop")) as app,
            Worker(made.url("shop"), directory, **how) as worker,
            Worker(made.url("shop"), directory, name="w2", queue="doomed", **how) as doomed,
        ):
            plant(made, app, doomed)
            yield made
            worker.kill()


def plant(shop: Shop, app, doomed: Worker) -> None:
    """Bring tasks with the secrets into every state, and wait for the warnings about them."""

    def send(task: str, card: str = ARGUMENT, **options):
        return app.tasks[task].apply_async((card,), headers={"x-key": TENANT}, **options)

    send("succeed", task_id=DONE).get(timeout=60)
    for task_id in (*(None,) * 5, FAILED):
        send("decline", task_id=task_id).get(timeout=WAIT_S, propagate=False)
    for result, state in (
        (send("postpone", task_id=RETRYING), "RETRY"),
        (send("block", task_id=RUNNING), "PROGRESS"),
        (send("block", f"other {ARGUMENT}", task_id=LOST, queue="doomed"), "PROGRESS"),
    ):
        eventually(lambda result=result, state=state: result.state == state, 60, state)
    doomed.kill()
    for _ in range(2):
        send("merge", countdown=3600)
    app.send_task("unknown", (ARGUMENT,), headers={"x-key": TENANT})
    with Client(shop.url("shop")) as client:
        client.declare_queue("waiting")
        client.declare_queue("expired", arguments={"x-dead-letter-exchange": "none"})
        _, content, options = build_task_message(NewTask("decline", [ARGUMENT]), "test")
        content.headers["x-key"] = TENANT
        for _ in range(3):
            client.publish(content, "", "waiting", options=options)
        client.publish(content, "", "expired", options={**options, "ttl_ms": 1})
    entry = {"task": "decline", "args": [ARGUMENT], "every": "1h", "app": "secrets"}
    assert ask(shop.cluster.nodes[0], "/schedule/shop/pay", basic("shop"), "PUT", entry)[0] == 200

    def is_reported() -> bool:
        warnings = shop.get("/overview")["findings"]
        has_lost = "w2@test" in str(shop.get("/workers/gone?vhost=shop"))
        return has_lost and ERROR in secrets_in(warnings)

    eventually(is_reported, 60, "the warnings")


# --- HTTP routes --------------------------------------------------------------------------

NAMES = {
    "/queues": QUEUES,
    "/workers": (WORKER,),
    "/locks": ("door",),
    "/schedule": ("pay",),
}
QUERIES = {
    "state": ("scheduled", "checked_out", "parked", "running", "failed"),
    "by": ("task,reason,origin,routing_key",),
    "format": ("text", "dot"),
    "limit": ("1",),
}
"""Values of query fields that select other data than the default does."""


def paths_of(route: Endpoint, vhost: str) -> list[str]:
    """Return the requests that cover a route's objects and query fields."""
    values = {
        "vhost": (vhost,),
        "name": NAMES.get("/" + route.path.split("/")[1], ("celery",)),
        "id": TASK_IDS if route.path.startswith("/tasks") else ("1",),
        "cache": ("prices",),
    }
    paths = [route.path]
    for field, name in re.findall(r"({(\w+)[^}]*})", route.path):
        paths = [each.replace(field, quote(v)) for each in paths for v in values.get(name, "1")]
    fields = route.query or {}
    base = {"vhost": vhost} if "vhost" in fields else {}
    queries = [base, *(base | {n: v} for n in fields if n in QUERIES for v in QUERIES[n])]
    return [f"{path}?{urlencode(query)}" for path in paths for query in queries]


def responses(shop: Shop, login: dict[str, str], vhost: str):
    """Send every request, taking turns among the nodes, and return (status, body) for each."""
    found, nodes = {}, shop.cluster.nodes
    for route in endpoints():
        body = {"vhost": vhost} if "vhost" in (route.body_fields or ()) else {}
        for path in paths_of(route, vhost):
            node = nodes[len(found) % len(nodes)]
            found[f"{route.method} {path}"] = ask(node, path, login, route.method, body)[:2]
    return found


def test_routes_show_all_secrets_to_app_role(shop: Shop) -> None:
    assert secrets_in(shop.get(f"/tasks/{FAILED}?vhost=shop")) == SECRETS
    for path in ("/overview", "/history/numbers?vhost=shop"):
        assert ERROR in secrets_in(shop.get(path))
    for path in ("/scheduled?vhost=shop", "/schedule?vhost=shop", "/queues/shop/waiting/messages"):
        assert ARGUMENT in secrets_in(shop.get(path))
    assert ARGUMENT in secrets_in(shop.get("/locks?vhost=shop"))
    assert ERROR in secrets_in([ask(node, "/status", ADMIN) for node in shop.cluster.nodes])


@pytest.mark.parametrize("user", OUTSIDERS)
def test_routes_show_only_what_the_role_allows(shop: Shop, user: str) -> None:
    found = responses(shop, basic(user), "shop")
    if USERS[user].vhost != "shop":
        found |= {f"{k} (own)": v for k, v in responses(shop, basic(user), "other").items()}
    assert_shown(found, USERS[user].may_see)
    if user == "prometheus":
        served = {where for where, (status, _) in found.items() if status == 200}
        unserved = [
            route.path
            for route in endpoints()
            if route.method == "GET" and route.role == Role.MONITOR
            if served.isdisjoint(f"GET {path}" for path in paths_of(route, "shop"))
        ]
        assert unserved == ["/locks/{vhost}/{name}"]  # see `test_monitor_role_lists_locks_...`


def test_routes_show_nothing_without_login(shop: Shop) -> None:
    assert_shown(responses(shop, {}, "shop"), set())


def test_cluster_secret_shows_no_arguments_or_errors(shop: Shop) -> None:
    cookie = node_cookie(shop.cluster.settings["RAFTMQ_CLUSTER_SECRET"].encode())
    assert_shown(responses(shop, {"Cookie": f"{COOKIE}={cookie}"}, "shop"), {TENANT})


def test_metrics_show_no_arguments_or_errors(shop: Shop) -> None:
    pages = {each.id: ask(each, "/metrics", basic("prometheus")) for each in shop.cluster.nodes}
    assert_shown(pages, {TENANT})


@pytest.mark.parametrize("user", ["looker", "prometheus"])
def test_monitor_role_sees_exception_class(shop: Shop, user: str) -> None:
    path = "/history/numbers?vhost=shop&task=decline"
    assert ERROR in secrets_in(shop.get(path))  # a response that other users must not share
    (task,) = shop.get(path, user)["tasks"]
    assert (task["last_failure"]["error"], task["last_failure"]["message"]) == ("ValueError", "")
    assert ERROR in secrets_in(shop.get("/overview"))
    warnings = shop.get("/overview", user)["findings"]
    (failing,) = [each["text"] for each in warnings if each["check"] == "RaftMQTasksFail"]
    assert failing.endswith(": ValueError.")


# --- Commands -----------------------------------------------------------------------------

VALUES = {
    "queue": QUEUES,
    "queue name": QUEUES,
    "worker name": (WORKER,),
    "schedule name": ("pay",),
    "cluster name": ("n1",),
    "task id": TASK_IDS,
    "task ids": (FAILED,),
    "task_id": (RUNNING,),
    "cache": ("prices",),
    "address": ("127.0.0.1:1",),
}
"""Values of required parameters, by their name with or without the command's group."""
OPTIONS = {"top": ["--once"], "bench": ["--seconds", "0.1", "--clients", "1"]}


def invocations(command: click.Command, words: tuple[str, ...] = ()) -> Iterator[list[str]]:
    """Yield command lines that cover every command below `command`."""
    if isinstance(command, click.Group):
        for name, below in command.commands.items():
            yield from invocations(below, (*words, name))
        return
    options = {name for each in command.params for name in each.opts}
    lines = [[*words, *OPTIONS.get(words[0], ())]]
    for each in command.params:
        if each.required:
            values = VALUES.get(f"{words[0]} {each.name}") or VALUES.get(each.name, "1")
            flag = each.opts[:1] if isinstance(each, click.Option) else []
            lines = [[*line, *flag, value] for line in lines for value in values]
    for line in lines:
        yield line
        if "--json" in options:
            yield [*line, "--json"]


def has_url(words: list[str]) -> bool:
    """Return whether a command contacts a cluster, instead of working on local files."""
    command = cli
    while isinstance(command, click.Group):
        command, words = command.commands[words[0]], words[1:]
    return any("--url" in each.opts for each in command.params)


def run(url: str, words: list[str]) -> tuple[int, str]:
    unset = dict.fromkeys(("RAFTMQ_USER", "RAFTMQ_PASSWORD", "RAFTMQ_CLUSTER_SECRET"))
    result = CliRunner(env=unset).invoke(cli, [*words, "--url", url])
    return result.exit_code, f"{result.output}{result.exception!r}"


@pytest.mark.parametrize("user", [long_case("looker"), "prometheus", long_case("rival")])
def test_commands_show_only_what_the_role_allows(shop: Shop, user: str, tmp_path: Path) -> None:
    with chdir(tmp_path):
        lines = filter(has_url, invocations(cli))
        found = {" ".join(words): run(shop.url(user), words) for words in lines}
    found |= {str(each): each.read_bytes() for each in tmp_path.rglob("*") if each.is_file()}
    assert_shown(found, USERS[user].may_see)
    if user == "prometheus":
        for command in ("doctor", "status", "task stats"):
            assert "ValueError" in found[command][1]


@pytest.mark.parametrize(
    ("command", "secret"),
    [("task stats --json", ERROR), ("lock list", ARGUMENT), ("task show failed", ARGUMENT)],
)
def test_commands_show_secrets_to_app_role(shop: Shop, command: str, secret: str) -> None:
    assert secret in secrets_in(run(shop.url("shop"), command.split()))


# --- The client protocol ------------------------------------------------------------------

OPERATIONS = [
    *((p.Inspect, each) for each in (*KINDS, *FILTERS, MUTES)),
    (p.Describe, {}),
    (p.FindTasks, TASK_IDS, True),
    *((p.ListKeys, each) for each in QUEUES),
    (p.ReadQueueHistory, None, 0, 3_600_000, 10_000),
    (p.ListLocks,),
    (p.ListLocks, None, "", False, None, 1),
    (p.ShowLock, "block", "()"),
    (p.ListWaits,),
    (p.CountCaches,),
    (p.CountTasks, FINE_MS),
    (p.CountTasks, COARSE_MS),
    (p.CountKeyRuns,),
    (p.ShowHistory,),
    (p.ListGoneWorkers,),
    (p.ListDeploys,),
]


def test_every_operation_of_monitor_role_is_searched() -> None:
    allowed = {kind for kind, role in MINIMUM_ROLE.items() if role == Role.MONITOR}
    assert {kind for kind, *_ in OPERATIONS} == allowed


def decompressed(value):
    if isinstance(value, dict):
        return decompressed(list(value.items()))
    if isinstance(value, list | tuple):
        return list(map(decompressed, value))
    return zlib.decompress(value) if isinstance(value, bytes) else value


@pytest.mark.parametrize("user", USERS)
def test_operations_show_only_what_the_role_allows(shop: Shop, user: str) -> None:
    found = {}
    with Client(shop.url(user)) as client:
        for kind, *fields in OPERATIONS:
            try:
                reply = client.call(lambda seq, k=kind, f=fields: k(seq, *f), None)
            except (AccessRefused, NotFound) as refusal:
                reply = str(refusal)
            found[f"{kind.__name__} {fields}"] = decompressed(reply)
    assert_shown(found, USERS[user].may_see)


def test_monitor_role_lists_locks_but_cannot_search_their_names(shop: Shop) -> None:
    with Client(shop.url("shop")) as app, Client(shop.url("looker")) as monitor:
        names = [("", "door"), *(("many", f"{ARGUMENT}{at}") for at in range(5))]
        for domain, name in names:
            app.lock(name, domain=domain, ttl=60.0).acquire()
        real, listed, after = list(app.locks.all()), [], None
        while (page := monitor.locks.list(after=after, limit=2)).next:
            listed, after = [*listed, *page.locks], page.next
            assert not secrets_in(page)
        listed += page.locks
        assert [each.holders[0].token for each in listed] == [e.holders[0].token for e in real]
        assert [each.name for each in monitor.locks.list(prefix="do").locks] == ["door"]
        assert not monitor.locks.list(prefix=ARGUMENT).locks
        assert len(monitor.locks.list("many", after=("many", f"{ARGUMENT}2")).locks) == 5
        with pytest.raises(AccessRefused):
            monitor.locks.list("many", ARGUMENT)
        with pytest.raises(AccessRefused):
            monitor.caches.count("prices", "quote(")
        shown = shop.get(
            f"/locks/shop/{quote(listed[-1].name)}?domain={listed[-1].domain}", "looker"
        )
        assert (shown["held"], secrets_in(shown)) == (1, set())


# --- The webhook, the audit log and the nodes' logs ---------------------------------------


def test_webhook_shows_no_secret(shop: Shop) -> None:
    def received() -> str:
        return str([each.message for each in shop.receiver.requests])

    checks = ("RaftMQTasksFail", "RaftMQTasksLost")
    eventually(lambda: all(each in received() for each in checks), 60, f"{checks}: {received()}")
    assert "ValueError" in received()
    assert not secrets_in(received())


def test_logs_show_no_secret_even_after_operators_have_named_it(shop: Shop) -> None:
    nodes = shop.cluster.nodes
    with client_of(shop.cluster, "shop") as client:
        (lock,) = [each for each in client.locks.all("block") if "other" not in each.name]
    key = f"quote(card='{ARGUMENT}')"
    url = f"raftmq://admin:{PASSWORD}@{nodes[0].address}/shop"
    entry = {"task": "decline", "args": [ARGUMENT], "kwargs": {"a": ARGUMENT}, "every": "1h"}
    for method, path, body in (
        ("POST", "/tasks", {"vhost": "shop", "task": "decline", "args": [ARGUMENT]}),
        ("PUT", "/schedule/shop/later", entry | {"app": "secrets"}),
        ("POST", f"/tasks/{FAILED}/again", {"vhost": "shop"}),
        ("POST", "/history/again", {"vhost": "shop", "text": ERROR, "task": "none"}),
        ("POST", "/history/again", {"vhost": "shop", "cause": f"KeyError: {ERROR}"}),
        ("POST", "/history/erase", {"vhost": "shop", "text": f"no {ARGUMENT}"}),
        ("DELETE", f"/locks/shop/{quote(lock.name, safe='')}?domain=block&token=1", None),
        ("DELETE", f"/caches/shop/prices/values/{quote(key)}", None),
        ("DELETE", f"/caches/shop/prices?prefix={quote(key)}", None),
    ):
        for login in (ADMIN, basic("looker")):
            status, answer, _ = ask(nodes[1], path, login, method, body)
            assert status in (200, 403, 404), answer
    for words in (
        ["task", "send", "decline", "--args", f'["{ARGUMENT}"]'],
        ["task", "retry", ERROR, "--yes"],
        ["task", "retry", "--cause", f"ValueError: card {ERROR} was declined", "--yes"],
        ["task", "erase", f"no {ARGUMENT}", "--yes"],
        ["cache", "delete", key, "--cache", "prices", "--yes"],
        ["cache", "flush", "--cache", "prices", "--prefix", key, "--yes"],
        ["lock", "break", lock.name, "--domain", "block", "--yes"],
    ):
        code, output = run(url, words)
        assert code != 2, output
    audit = ask(nodes[0], "/audit", ADMIN)[1]
    assert "break lock" in [each["did"] for each in audit if each["user"] == "admin"]
    assert all("break lock" in each.log() for each in nodes[:2])
    lines = [*map(str, audit), *(line for each in nodes for line in each.log().splitlines())]
    assert [each for each in lines if secrets_in(each)] == []
