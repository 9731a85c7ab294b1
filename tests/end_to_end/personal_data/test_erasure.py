"""Tests of `raftmq task erase` with real nodes and workers."""

import json
import pickle
import urllib.request
import uuid
from base64 import b64encode

import msgspec
import pytest
from celery import Celery, chord
from celery.backends.base import compress_payload
from click.testing import CliRunner
from kombu.serialization import register, unregister

from broker.actions.action import ReadAction
from broker.actions.catalog import CLIENT_ACTIONS
from broker.cli import cli
from broker.client import Client, TaskFilter, erase_runs
from broker.client.schedule_store import ScheduleStore
from broker.client.schedules import Entry
from broker.errors import InvalidArgument
from broker.protocol import Content, encode_content, task_key
from broker.tasks.model.chord_keys import KEY_FIELD
from broker.tasks.repair.retry_message import REPAIRS_PART
from broker.text.encoded_bodies import DECOMPRESSED_MAX
from broker.wire.erasure import Remaining
from broker.wire.queues import ENDS_REMOVED, ENDS_TASKS
from broker.wire.task_ends import RESULT_KEY, EndState, TaskEnd
from broker.wire.tasks import AnnounceAgain
from kombu_transport.results.chord_repair import ChordRepair
from tests.browser.shop import Shop
from tests.end_to_end.http_calls import call, done
from tests.end_to_end.operations import audit_log, error_of, run
from tests.end_to_end.storage.disks import erase, places_of
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

SETTINGS = {"RAFTMQ_RECENT_RESULTS": "8"}
ANN, BOB = "ann@example.com", "bob@example.com"
PAY, PACK, CONFIRM = "shop.orders.pay", "shop.orders.pack", "shop.mail.confirm"


def everything_shown(cluster, task_ids) -> str:
    """Return the responses of all routes that need no parameters, and those for these tasks."""
    actions = [each for each in CLIENT_ACTIONS if issubclass(each, ReadAction)]
    paths = [
        each.path for each in actions if each.path.startswith("/history") and "{" not in each.path
    ]
    paths += ["/history?tracebacks=true", "/metrics", "/status", "/overview", "/audit"]
    texts = []
    for node in cluster.nodes:
        for path in paths:
            with urllib.request.urlopen(node.http_url + path) as response:
                texts.append(response.read().decode())
        texts += [str(call(node, "GET", f"/tasks/{id}")) for id in task_ids]
        texts.append(node.log())
    texts.append(run(cluster, "queue browse celery --state dead --json"))
    return " ".join(texts)


def store_dead_letters(client: Client) -> None:
    """Dead-letter messages that have no run: one is parked, and two go to another queue."""
    client.declare_queue("failed")
    client.declare_queue("parks", arguments={"x-delivery-limit": 1})
    forwards = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "failed"}
    client.declare_queue("forwards", arguments=forwards)
    client.publish(encode_content(Content({}, {}, ANN.encode())), routing_key="parks")
    while (delivery := client.channel().get("parks")) is not None:
        delivery.requeue()
        client.flush()
    for address in (ANN, BOB):
        body = pickle.dumps(address.ljust(ord("a")))  # its length looks like a letter
        client.publish(encode_content(Content({}, {}, body)), routing_key="forwards")
        client.channel().get("forwards").reject()
    eventually(lambda: len(client.browse("failed").messages) == 2, 10, "dead letters")


def test_erased_address_is_in_no_route_and_no_file_of_any_node(tmp_path):
    with Cluster(tmp_path / "cluster", shards=3, settings=SETTINGS) as cluster:
        cluster.wait_ready()
        with Shop(cluster.url, tmp_path) as shop, shop.worker():
            calls = [(PACK, ANN), (PAY, ANN, "EUR"), (PAY, BOB, "EUR"), (PAY, BOB)]
            ids = shop.run(*calls, *[(CONFIRM, "x" * 1000)] * 100, (CONFIRM, {"to": ANN}))
            ids.append(shop.send(PAY, ANN, "EUR", argsrepr="(...)"))  # only its result has it
            shop.wait_for(len(ids))
            assert shop.client.tasks.size().tasks == 106
        assert "nothing to retry" in run(cluster, f"task retry --text {ANN} --task pay --yes")
        assert "would retry 1 task" in run(cluster, f"task retry --text {ANN} --dry-run")
        assert ANN in everything_shown(cluster, ids[:2])
        with Shop(cluster.url, tmp_path) as shop, shop.worker():
            call_of = shop.app.signature
            # The first chord stores the address in its body, and the second only in a part.
            chord([call_of(PACK, (1,)), call_of(CONFIRM)])(call_of(CONFIRM, (ANN,)))
            failing = call_of(PACK, (2,))
            failed_id = failing.freeze().id
            chord([failing, call_of(PAY, (ANN, "EUR"))])(call_of(CONFIRM))
            shop.wait_for(106 + 6)
            ChordRepair(shop.app.backend, "running").offer("part", ANN, 0)
            store_dead_letters(shop.client)

        planned = json.loads(run(cluster, f"task erase {ANN} --dry-run --json"))
        names = {CONFIRM: 1, PAY: 2, PACK: 2}
        expected = {"runs": 5, "results": 7, "dead_letters": 2, "chords": 2, "names": names}
        expected |= {"last_errors": planned["last_errors"]}  # depends on the time slices
        expected |= {"remaining": msgspec.to_builtins(Remaining()), "incomplete": False}
        assert planned == {**expected, "dry_run": True}
        erased = json.loads(run(cluster, f"task erase {ANN} --yes --json"))
        assert erased == {**expected, "dry_run": False}
        assert f"matches the phrase '{ANN}'" in run(cluster, f"task erase {ANN} --yes")
        shown = [*ids[:4], *ids[-2:]]
        eventually(lambda: ANN not in everything_shown(cluster, shown), 10, "cached responses")
        record, *deletions = audit_log(cluster)
        assert [each["did"] for each in deletions] == ["delete messages"] * 2
        assert (record["did"], record["outcome"]) == ("erase runs", "done")
        assert record["what"].pop("errors") >= 2
        assert record["what"] == {"vhost": "/", "runs": 5, "filters": "text"}

        for node in cluster.nodes:
            cluster.wait_caught_up()
            assert cluster.terminate(node) == 0
            assert places_of(ANN.encode(), node.data_dir)
            erase(node.data_dir)
            assert not places_of(ANN.encode(), node.data_dir)
            cluster.restart(node)
            cluster.wait_ready()
        with Client(cluster.url, timeout=30) as client:
            assert len(list(client.tasks.runs())) == client.tasks.size().tasks == 107
            assert len(client.browse("failed").messages) == 1
            assert [run.task_id for run in client.tasks.runs(TaskFilter(text="bob"))] in (
                ids[2:4],
                ids[2:4][::-1],
            )
            assert BOB.encode() in client.results.get(RESULT_KEY + ids[2])
        with Shop(cluster.url, tmp_path) as shop, shop.worker() as worker:
            group = shop.app.AsyncResult(failed_id)._get_task_meta()["group_id"]
            shop.send(CONFIRM, headers={REPAIRS_PART: [group, failed_id]})
            eventually(lambda: "data was erased" in worker.log(), 10, "the worker's error")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("erasure"), nodes=1, settings=SETTINGS) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def client(cluster):
    with Client(cluster.url) as client:
        yield client


def test_dead_letters_are_erased_and_waiting_tasks_are_not(cluster, client, tmp_path):
    with Shop(cluster.url, tmp_path) as shop:
        run(cluster, "queue create doomed --argument x-delivery-limit=1")
        failed = done(
            cluster.nodes[0], "POST", "/tasks", {"task": "doomed", "args": [ANN], "queue": "doomed"}
        )["task_id"]
        waiting = shop.send(PACK, ANN, countdown=3600)
    while (delivery := client.channel().get("doomed")) is not None:
        delivery.requeue()
        client.flush()
    assert [place.state for place in client.find_tasks([failed])[failed]] == ["parked"]
    client.tasks.record("doomed", TaskEnd("doomed", failed, EndState.LOST, arguments=ANN))
    assert waiting in run(cluster, f"task erase {ANN} --dry-run")
    for outcome in ("erased 1 run (1 doomed), 1 dead letter\n", "nothing to erase"):
        output = error_of(cluster, f"task erase {ANN} --yes")
        assert outcome in output and waiting in output and failed not in output
    places = client.find_tasks([failed, waiting])
    assert not places[failed] and places[waiting]
    assert not list(client.tasks.runs(TaskFilter(task="doomed")))


def test_unfinished_work_and_schedule_entries_are_reported_and_kept(cluster, monkeypatch):
    url, fay = cluster.url.rstrip("/") + "/unfinished", "fay@example.com"
    with Client(url) as worker:
        worker.declare_queue("q")
        worker.channel().consume("q", arguments={ENDS_TASKS: True, ENDS_REMOVED: True})
    with Client(url) as client, Client(cluster.url) as other:
        task = encode_content(Content({}, {"id": "t1", "task": PAY}, fay.encode()))
        client.publish(task, routing_key="q", options={"key": task_key("t1")})
        client.purge_queue("q")
        delay = {"x-message-ttl": 1, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "q"}
        client.declare_queue("delay", arguments=delay)
        for queue in ("q", "delay"):
            client.publish(task, routing_key=queue)
        eventually(lambda: len(client.browse("q").messages) == 2, 10, "the delayed message")
        for at, dump in enumerate((pickle.dumps, msgspec.msgpack.encode, msgspec.json.encode)):
            key = f"chord-unlock-{at}"
            (client if at < 2 else other).results.chord_part(
                key, "p", dump([{KEY_FIELD: key}, fay])
            )
        entries = {"hers": Entry(task=PAY, args=[fay], every=60), "his": Entry(task=PAY, every=60)}
        ScheduleStore(client, "shop").set(entries)

        output = CliRunner().invoke(cli, ["task", "erase", fay, "--yes", "--url", url]).output
        for text in ("2 unfinished messages in 'q'", "2 running chords", "1 removed task"):
            assert text in output
        assert "entry 'hers' of application 'shop'" in output and "'his'" not in output
        assert "cut short" not in output
        monkeypatch.setattr("broker.tasks.repair.erase_messages.PAGE_MESSAGES", 1)
        monkeypatch.setattr("broker.tasks.repair.erase_messages.LIVE_MESSAGES_MAX", 1)
        remaining = erase_runs(client, TaskFilter(text=fay)).remaining
        assert (remaining.messages, remaining.incomplete_queues) == ({"q": 1}, ["q"])
        assert (remaining.running_chords, remaining.schedule_entries) == (2, 1)
        erase_runs(client, TaskFilter(task=PAY))  # other tests count the runs of all virtual hosts


def test_compressed_messages_are_searched_and_encrypted_ones_are_reported(cluster):
    url, hal = cluster.url.rstrip("/") + "/encoded", "hal@example.com"
    register("sealed", lambda body: b64encode(json.dumps(body).encode()), None, "x/sealed")

    def erase_hal():
        done = CliRunner().invoke(cli, ["task", "erase", hal, "--yes", "--json", "--url", url])
        remaining = json.loads(done.stdout)["remaining"]
        return done.exit_code, remaining["messages"], remaining["unreadable_messages"]

    with Celery(broker=url, set_as_current=False) as app:
        for serializer in ("json", "pickle"):
            app.send_task(PAY, ["other"], serializer=serializer)
            app.send_task(PAY, ["other"], serializer=serializer, compression="bzip2")
        assert erase_hal() == (0, {}, {})
        hidden = {"args": [hal], "argsrepr": "(...)"}
        app.send_task(PAY, **hidden, compression="zlib")
        app.send_task(PAY, **hidden, serializer="sealed", queue="sealed")
    unregister("sealed")
    assert erase_hal() == (1, {"celery": 1}, {"sealed": 1})


def test_binary_body_beyond_its_preview_is_reported(cluster):
    with Client(cluster.url.rstrip("/") + "/binary") as client:
        client.declare_queue("q")
        client.publish(encode_content(Content({}, {}, b"\xff" * 20_000 + ANN.encode())), "", "q")
        assert erase_runs(client, TaskFilter(text=ANN)).remaining.incomplete_queues == ["q"]


def test_compressed_result_beyond_limit_is_reported_until_it_is_deleted(client):
    value = json.dumps({"result": "x" * DECOMPRESSED_MAX, "task_id": "large"})
    client.results.put(RESULT_KEY + "large", compress_payload(value, "zlib"))
    assert erase_runs(client, TaskFilter(text="absent")).remaining.large_results == 1
    client.results.delete(RESULT_KEY + "large")
    assert erase_runs(client, TaskFilter(text="absent")).remaining.large_results == 0


def test_address_within_a_longer_name_is_reported_and_erased_on_request(cluster, client):
    gil, path = "gil@example.org", "exports/gil@example.org.csv"
    for id, arguments in (("whole", gil), ("file", path), ("other", f"vir{gil}")):
        client.tasks.record("q", TaskEnd("export", id, EndState.SUCCESS, arguments=arguments))
    for id in ("whole", "result"):
        client.results.put(RESULT_KEY + id, json.dumps({"result": path, "task_id": id}).encode())
    client.declare_queue("exports", arguments={"x-delivery-limit": 1})
    message = Content({}, {"id": "dead", "task": "export"}, path.encode())
    client.publish(encode_content(message), routing_key="exports")
    while (delivery := client.channel().get("exports")) is not None:
        delivery.requeue()
        client.flush()

    output = error_of(cluster, f"task erase {gil} --yes")
    assert "erased 1 run (1 export), 1 result\nnot erased: 3 records" in output
    assert "--task-id\n  task dead\n  task file\n  task result\nto remove" in output
    output = run(cluster, f"task erase {gil} --embedded --yes")
    assert "erased 1 run (1 export), 1 result, 1 dead letter\nto remove" in output
    assert [each.task_id for each in client.tasks.runs(TaskFilter(task="export"))] == ["other"]


def test_result_of_a_run_that_was_not_selected_is_kept(cluster, client):
    for id, state in (("retried", EndState.RETRY), ("resent", EndState.FAILURE)):
        client.tasks.record("q", TaskEnd("flaky", id, state))
        client.tasks.record("q", TaskEnd("flaky", id, EndState.SUCCESS))
        client.results.put(RESULT_KEY + id, b'{"status": "SUCCESS"}')
    client.tasks.record("q", TaskEnd("other.flaky", "similar", EndState.RETRY))
    words = "task erase --exact-task flaky --state retry,failed --yes"
    assert run(cluster, words).startswith("erased 2 runs (2 flaky)\n")
    assert all(client.results.get_many(RESULT_KEY + id for id in ("retried", "resent")))
    assert len(list(client.tasks.runs(TaskFilter(task="flaky")))) == 3


def test_results_are_searched_in_own_virtual_host_only(cluster, client):
    ids = [str(uuid.uuid4()) for _ in range(600)] + ['custom "é"']
    with Client(cluster.url.rstrip("/") + "/other") as other:
        for at, id in enumerate(ids):
            value = {"result": "carol@example.com" if at % 3 == 0 else BOB, "task_id": id}
            data = pickle.dumps(value) if at % 2 else json.dumps(value).encode()
            for each in (client, other):
                each.results.put_nowait(RESULT_KEY + id, data, final=True)
        client.results.put("django-task-d", b'{"id":"d","args":["carol@example.com"]}')
        eventually(
            lambda: all(other.results.get_many(RESULT_KEY + id for id in ids)), 10, "results"
        )
        eventually(
            lambda: all(client.results.get_many(RESULT_KEY + id for id in ids)), 10, "results"
        )
        eventually(
            lambda: sum(each.results_archived for each in cluster.status("n1").shards) > 100,
            10,
            "archived results",
        )
        assert erase_runs(client, TaskFilter(text="carol@example.com", task="x")).results == 0
        assert erase_runs(client, TaskFilter(text="carol@example.com")).results == 202
        left = client.results.get_many(RESULT_KEY + id for id in ids)
        assert [value is None for value in left] == [at % 3 == 0 for at in range(len(ids))]
        assert all(other.results.get_many(RESULT_KEY + id for id in ids))


@pytest.mark.parametrize("dump", [pickle.dumps, msgspec.msgpack.encode])
@pytest.mark.parametrize("id", ["order-7", "order-" + "7" * 40])
def test_binary_result_with_custom_task_id_is_erased(client, dump, id):
    client.results.put(RESULT_KEY + id, dump({"result": "eve@example.com", "task_id": id}))
    assert erase_runs(client, TaskFilter(text="eve@example.com")).results == 1
    assert client.results.get(RESULT_KEY + id) is None


def test_more_runs_than_one_batch_are_erased(cluster, client, monkeypatch):
    monkeypatch.setattr("broker.tasks.repair.erase.ERASED_MAX", 4)
    for number in range(11):
        client.tasks.record("q", TaskEnd("many", f"m{number}", EndState.FAILURE, message="no"))
    assert erase_runs(client, TaskFilter(task="many")).runs == 11
    assert not list(client.tasks.runs(TaskFilter(task="many")))


def test_audit_records_do_not_repeat_the_search(cluster, client):
    node, secret = cluster.nodes[0], "dora@example.com"
    client.tasks.record("q", TaskEnd("mail", "dora", EndState.SUCCESS, arguments=secret))
    assert done(node, "POST", "/history/erase", {"text": secret, "dry_run": True})["runs"] == 1
    assert done(node, "POST", "/history/erase", {"text": secret, "task": "mail"})["runs"] == 1
    record = audit_log(cluster)[0]
    assert (record["did"], record["outcome"]) == ("erase runs", "done: 1")
    assert record["what"] == {"text": "***", "task": "mail"}
    done(node, "POST", "/history/again", {"text": secret})
    client.call(lambda seq: AnnounceAgain(seq, {"text": secret}, 1), None)
    assert secret not in json.dumps(audit_log(cluster))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("", "select runs with a phrase or a filter"),
        ("' '", "the phrase is blank"),
        ("@", "the phrase must contain a letter or a digit"),
        ("ann --embedded", "only to a phrase with an email address"),
        ("a --text b", "either as WORDS or with --text"),
        ("--until 30 days", "until"),
        ("x" * 501, "the limit is 500"),
    ],
)
def test_invalid_erasure_is_rejected(cluster, words, message):
    assert message in error_of(cluster, f"task erase {words} --yes")


def test_whole_history_is_erased_only_on_request(cluster, client):
    client.tasks.record("q", TaskEnd("last", "last", EndState.FAILURE, message="gone"))
    with pytest.raises(InvalidArgument, match="the filter is empty"):
        erase_runs(client, TaskFilter())
    assert "--yes" in error_of(cluster, "task erase --until 0s")
    run(cluster, "task erase --until 0s --yes")
    assert client.tasks.size().tasks == 0 and "gone" not in run(cluster, "task stats --json")
