"""Tests for the task history through the CLI and HTTP, with three nodes and workers."""

import shlex
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import chord
from kombu import Queue

from broker.client import TaskFilter, run_again
from broker.tasks.repair import failed_runs, retry
from broker.wire.queues import FAILED_TASKS
from tests.end_to_end.http_calls import call, done
from tests.end_to_end.queries import LIMIT_S
from tests.end_to_end.tasks.shop import PAY, SHIP, Shop, shop
from tests.support.cluster import eventually

__all__ = ["shop"]

pytestmark = pytest.mark.slow

DEATH = {"x-death": [{"queue": "celery", "reason": "rejected", "count": 1}]}


# --- queries ------------------------------------------------------------------------------


@pytest.mark.smoke
def test_failures_are_filtered_by_deploy_marker(shop: Shop) -> None:
    assert "raftmq deploy mark" in shop.cli_output("task", "failures", "--since", "deploy", code=1)
    shop.failed("deploy")
    first = shop.http("POST", "/deploys", {"name": "3f2a1c", "note": "new prices"})
    failed = shop.failed("deploy", 3)
    assert shop.json("deploy", "mark", "3f2a1c")["at_ms"] == first["at_ms"], "it is the same one"
    shop.cli_output("deploy", "mark", "v1", "--at", "2h")
    assert [each["name"] for each in shop.http("GET", "/deploys")] == ["3f2a1c", "v1"]
    assert "new prices" in shop.cli_output("deploy", "list")

    (cause,) = shop.http("GET", "/history/failures?since=deploy&key=deploy")
    assert (cause["task"], cause["cause"], cause["count"]) == (PAY, "KeyError: 'currency'", 3)
    assert shop.json("task", "failures", "--since", "deploy", "--key", "deploy") == [cause]
    assert shop.json("task", "failures", "--since", "deploy:v1", "--key", "deploy")[0]["count"] == 4
    said = shop.cli_output("task", "failures", "--since", "deploy", "--key", "deploy")
    assert f"raftmq task show {list(failed)[-1]}" in said
    assert f"task retry --since deploy:3f2a1c --key deploy --exact-task {PAY} --cause" in said
    shop.cli_output("deploy", "mark", "the fix")
    offered = shlex.split(said.splitlines()[-1].partition("raftmq ")[2])
    assert shop.json(*offered, "--dry-run")["sent"] == 3
    assert "means the latest deploy" in shop.cli_output(
        "task", "retry", "--since", "deploy", "--dry-run"
    )


def test_history_search_finds_task_by_argument(shop: Shop) -> None:
    ((id, order),) = shop.failed("order").items()
    said = shop.cli_output("task", "list", order, "--tracebacks")
    assert id in said and "KeyError: 'currency'" in said and 'raise KeyError("currency")' in said
    (run,) = shop.http("GET", f"/history?text={order}&state=failed,success&task=pay")["runs"]
    assert (run["task_id"], run["traceback"], run["worker"]) == (id, "", "w1@test")
    hint = shop.cli_output("task", "list", "nothing")
    assert "searched virtual host '/'; the history covers tasks that finished since" in hint
    assert shop.http("GET", f"/history?text={order}&vhost=other")["runs"] == []


@pytest.mark.parametrize(("command", "code"), [("show x", 1), ("retry --error X --dry-run", 0)])
def test_task_that_is_not_found_is_reported_with_virtual_host(shop: Shop, command, code) -> None:
    assert "in virtual host '/'" in shop.cli_output("task", *command.split(), code=code)


def test_search_without_results_suggests_alternatives(shop: Shop) -> None:
    (order,) = shop.failed("hints").values()
    assert "so try fewer" in shop.cli_output("task", "list", "order", order)
    assert f"did you mean --task {PAY}?" in shop.cli_output("task", "failures", "--task", "pays")
    assert "did you mean" not in shop.cli_output("task", "list", "--task", "pay", "nothing")
    assert f"`raftmq task list {order}`" in shop.cli_output("task", "show", order, code=1)


def test_task_show_reports_what_chord_body_is_waiting_for(shop: Shop) -> None:
    parts = [shop.app.signature(SHIP, (1,), queue=queue) for queue in ("celery", "unconsumed")]
    body = chord(parts, app=shop.app)(shop.app.signature(SHIP))
    shop.ended(task_id=body.parent.results[0].id)
    said = shop.cli_output("task", "show", body.id)
    assert "queue unconsumed, which has no consumer" in said and "Chord header: group" in said


def test_history_pages_continue_from_cursor(shop: Shop) -> None:
    newest_first = list(shop.failed("pages", 5))[::-1]
    page = shop.http("GET", "/history?key=pages&limit=2")
    after = ",".join(map(str, page["next"]))
    rest = shop.http("GET", f"/history?key=pages&after={after}")
    assert [run["task_id"] for run in page["runs"] + rest["runs"]] == newest_first
    said = shop.cli_output("task", "list", "--key", "pages", "--limit", 2)
    older = shop.json(*said.splitlines()[-1].partition("raftmq ")[2].split())
    assert [run["task_id"] for run in older["tasks"]] == newest_first[2:]


def test_task_show_lists_runs_without_stored_result(shop: Shop) -> None:
    id = shop.app.send_task("shop.bank.ask", (17,), ignore_result=True).id
    shop.ended(2, task_id=id)
    shop.client.results.delete(f"celery-task-meta-{id}")
    seen = shop.http("GET", f"/tasks/{id}")
    assert (seen["state"], seen["result"], seen["worker"]) == ("FAILURE", None, "w1@test")
    assert sorted(run["state"] for run in seen["runs"]) == ["failure", "retry"]
    assert shop.json("task", "show", id) == seen
    said = shop.cli_output("task", "show", id)
    assert "(17,)" in said and "Traceback" in said and "\x1b" not in said


def test_task_stats_sorts_by_duration(shop: Shop) -> None:
    shop.failed("slow", 2)
    shop.ended(task_id=shop.app.send_task("shop.reports.make", (0.5,)).id)
    lines = shop.cli_output("task", "stats", "--sort", "slow").splitlines()
    rows = {name: cells for name, *cells in map(str.split, lines[3:])}
    assert rows["shop.reports.make"][:2] == ["1", "0"]
    # On a busy machine any task can be the slowest, so compare with the recorded durations.
    p95 = {each["task"]: each["ran_p95_s"] or 0 for each in shop.json("task", "stats")["tasks"]}
    assert [p95[name] for name in rows] == sorted(p95.values(), reverse=True)
    numbers = shop.http("GET", "/history/numbers?since=10m&step=1m&task=reports.*")
    (made,) = numbers["tasks"]
    assert numbers["step_ms"] == 60_000 and 0.4 < made["ran_p95_s"] < LIMIT_S


@pytest.mark.parametrize(
    ("path", "status", "word"),
    [
        ("/history?since=soon", 400, "since 'soon' is not a valid time"),
        ("/history?since=1h&until=2h", 400, "after until"),
        ("/history?since=deploy:none", 404, "no deploy marker 'none'"),
        ("/history?state=running", 400, "is not one of failed, succeeded"),
        ("/history?limit=0", 400, "limit"),
        ("/history?after=1", 400, "after"),
        (f"/history?task={'x' * 300}", 400, "the limit is 255"),
        ("/history?colour=red", 400, "colour"),
        ("/history/numbers?step=7s", 400, "multiple of 10s"),
        ("/history/numbers?step=1m&since=1d", 400, "multiple of 5m"),
    ],
)
def test_invalid_history_query_returns_clear_error(
    shop: Shop, path: str, status: int, word: str
) -> None:
    code, answer = call(shop.cluster.nodes[0], "GET", path)
    assert code == status and word in answer["error"]


# --- retries ------------------------------------------------------------------------------


@pytest.mark.smoke
def test_concurrent_retries_run_each_failed_task_once(shop: Shop) -> None:
    failed = shop.failed("many", 6)
    shop.fix_orders()
    choice = ("task", "retry", "--key", "many", "--error", "KeyError")
    assert f"would retry 6 tasks (6 {PAY})" in shop.cli_output(*choice, "--dry-run")
    assert "--yes" in shop.cli_output(*choice, code=2)
    dry = shop.http("POST", "/history/again", {"key": "many", "dry_run": True})
    assert (dry["sent"], dry["dry_run"]) == (6, True)
    assert [shop.times("paid", order) for order in failed.values()] == [0] * 6
    with ThreadPoolExecutor(6) as pool:
        click = lambda node: done(node, "POST", "/history/again", {"key": "many"})  # noqa: E731
        answers = list(pool.map(click, shop.cluster.nodes * 2))
    assert sum(each["sent"] for each in answers) == 6
    assert {each["sent"] + each["already"] for each in answers} == {6}
    assert "nothing to retry: 6 already retried or run again" in shop.cli_output(*choice, "--yes")
    assert [shop.times("paid", order) for order in failed.values()] == [1] * 6
    for pair in dry["tasks"]:
        assert shop.http("GET", f"/tasks/{pair['task_id']}")["again_id"] == pair["new_id"]
        (run,) = shop.ended(task_id=pair["new_id"])
        assert (run.state, run.parent_id) == ("success", pair["task_id"])
    records = [each for each in shop.http("GET", "/audit") if each["did"] == "run tasks again"]
    assert records and all(each["what"] == {"key": "many"} for each in records)


@pytest.mark.timing
def test_task_is_retried_once_unless_forced(shop: Shop) -> None:
    options = {"headers": {"x-deduplication-id": "pay-1"}, "expires": 3}
    ((id, order),) = shop.failed("one", **options).items()
    shop.fix_orders()
    new = shop.cli_output("task", "retry", id).strip()
    assert shop.http("POST", f"/tasks/{id}/again", {}) == {"task_id": new, "already": True}
    assert shop.json("task", "retry", "--key", "one", "--yes")["already"] == 1
    assert shop.times("paid", order) == 1
    forced = shop.json("task", "retry", id, "--force")["task_id"]
    assert shop.times("paid", order) == 2
    assert f"as {forced}" in shop.cli_output("task", "show", id)
    records = [each for each in shop.http("GET", "/audit") if each["did"] == "run tasks again"]
    assert {"vhost": "/", "chosen": {"task_id": id}, "tasks": 1} in [r["what"] for r in records]


def test_retry_interrupted_before_it_is_recorded_creates_no_duplicate(shop: Shop) -> None:
    ((_, order),) = shop.failed("died").items()
    shop.fix_orders()
    stale = retry.select_retries(shop.client, TaskFilter(key="died"))
    (pair,) = shop.json("task", "retry", "--key", "died", "--yes")["tasks"]
    assert shop.times("paid", order) == 1
    assert shop.client.results.delete(retry.SENT_KEY + pair["new_id"])
    assert run_again(shop.client, TaskFilter(key="died"), dry_run=True)["already"] == 1
    retry.send_retries(shop.client, stale)
    assert shop.times("paid", order) == 1


@pytest.mark.parametrize("by", ["name", "id"])
def test_task_that_has_since_succeeded_is_not_retried(
    shop: Shop, by: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = f"since-{by}"
    ((id, order),) = shop.failed(key).items()
    shop.fix_orders()
    shop.app.send_task(PAY, (order,), task_id=id)
    shop.ended(2, task_id=id)
    shop.client.results.delete(f"celery-task-meta-{id}")  # as with another result backend
    monkeypatch.setattr(failed_runs, "SEARCH_US", 1e9 if by == "name" else -1e9)
    chosen = retry.select_retries(shop.client, TaskFilter(key=key))
    assert list(chosen.verdicts.values()) == [retry.Verdict.SUCCEEDED]
    assert "has succeeded since" in shop.cli_output("task", "retry", id, code=1)
    assert shop.times("paid", order) == 1


def test_retry_continues_chain_and_repairs_chord(shop: Shop) -> None:
    app, first, second = shop.app, shop.broken_order(), shop.broken_order()
    pay = lambda order: app.signature(PAY, (order,), headers={"x-key": "flow"})  # noqa: E731
    header = [pay(first) | app.signature(SHIP), pay(second), app.signature(SHIP, ("other",))]
    whole = chord(header, app.signature(SHIP, ("body",), immutable=True), app=app).delay()
    eventually(whole.failed, LIMIT_S, "the chord's failure")
    shop.ended(2, key="flow")
    shop.fix_orders()
    assert shop.json("task", "retry", "--key", "flow", "--yes")["sent"] == 2
    (shipped,) = shop.ended(task=SHIP, text=str(first))
    assert (shipped.state, shipped.group_id) == ("success", "")
    shop.ended(task_id=whole.id)
    assert (shop.times("paid", second), shop.times("shipped", "body")) == (1, 1)


def test_retry_dry_run_returns_cutoff_time_even_if_nothing_matches(shop: Shop) -> None:
    assert shop.http("POST", "/history/again", {"key": "unknown", "dry_run": True})["until_ms"] > 0


def test_dry_run_reports_tasks_that_cannot_be_retried(shop: Shop) -> None:
    big = shop.app.send_task(PAY, (shop.broken_order(), "x" * 70_000), headers={"x-key": "not"})
    with shop.worker("w2", "gone") as worker:
        worker.wait_ready()
        (homeless,) = shop.failed("not", queue="gone")
        worker.stop(LIMIT_S)  # a killed worker would be listed as dead in later tests
    shop.client.delete_queue("gone")
    shop.ended(task_id=big.id)
    shop.client.purge_queue(FAILED_TASKS)
    dry, real = (
        shop.http("POST", "/history/again", {"key": "not", "dry_run": dry_run})
        for dry_run in (True, False)
    )
    assert (dry["sent"], dry["without_message"], dry["without_queue"]) == (0, 1, 1)
    assert real == {**dry, "dry_run": False}
    assert "the limit is 64 KiB" in shop.cli_output("task", "retry", big.id, code=1)
    assert "there is no queue 'gone'" in shop.cli_output("task", "retry", homeless, code=1)
    assert shop.json("task", "retry", homeless, "--queue", "celery")["queue"] == "celery"
    assert "select tasks" in shop.cli_output("task", "retry", "--yes", code=2)
    assert call(shop.cluster.nodes[0], "POST", "/history/again", {"state": "success"})[0] == 400


def test_retry_removes_dead_letter_of_task(shop: Shop) -> None:
    waiting, dead = shop.failed("dead", 2)
    shop.app.send_task(PAY, (0,), task_id=dead, queue=FAILED_TASKS, headers=DEATH)
    shop.app.send_task(PAY, (0,), task_id=waiting, queue="unserved")
    answer = shop.http("POST", "/history/again", {"key": "dead"})
    assert ([each["task_id"] for each in answer["tasks"]], answer["already"]) == ([dead], 1)
    assert shop.client.find_tasks([dead]) == {dead: []}
    assert "has been queued or run again" in shop.cli_output("task", "retry", waiting, code=1)


def test_retry_skips_dead_letter_that_was_redriven_after_being_selected(shop: Shop) -> None:
    ((id, order),) = shop.failed("back").items()
    shop.fix_orders()
    shop.app.send_task(PAY, (order,), task_id=id, queue=FAILED_TASKS, headers=DEATH)
    chosen = retry.select_retries(shop.client, TaskFilter(key="back"))
    assert chosen.counts()["sent"] == 1
    (letter,) = shop.client.find_tasks([id])[id]
    shop.client.move_messages(FAILED_TASKS, [letter.id], "", "celery")
    shop.ended(2, task_id=id)
    retry.send_retries(shop.client, chosen)
    assert (chosen.counts()["already"], shop.times("paid", order)) == (1, 1)


@pytest.mark.parametrize("goes_on", [True, False])
def test_retry_skips_dead_letter_that_is_redelivered_automatically(
    shop: Shop, goes_on: bool
) -> None:
    name, arguments = f"later-{goes_on}", {"x-message-ttl": 3_600_000}
    if goes_on:
        arguments |= {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "celery"}
    (id,) = shop.failed(name)
    later = Queue(name, routing_key=name, queue_arguments=arguments)
    shop.app.send_task(PAY, (0,), task_id=id, queue=later, headers=DEATH)
    counts = run_again(shop.client, TaskFilter(key=name), dry_run=True)
    assert (counts["already"], counts["sent"]) == (goes_on, not goes_on)


def test_retry_into_full_queue_sends_remaining_tasks_later(shop: Shop) -> None:
    with shop.worker("w5", "small") as worker:
        worker.wait_ready()
        shop.failed("full", 3, queue="small")
        worker.stop(LIMIT_S)  # a killed worker would be listed as dead in later tests
    shop.cli_output("policy", "set", "small", "^small$", "max-length=1", "overflow=reject-publish")
    choice = ("task", "retry", "--key", "full", "--yes")
    assert "to send the rest" in shop.cli_output(*choice, code=1)
    shop.cli_output("policy", "delete", "small", "--yes")
    assert shop.json(*choice)["sent"] == 2
    assert len(shop.client.browse("small").messages) == 3


# --- workers and limits -------------------------------------------------------------------


def test_task_show_reports_worker_and_revocation_of_running_task(shop: Shop) -> None:
    id = shop.app.send_task("shop.stock.scan").id
    eventually(lambda: shop.http("GET", f"/tasks/{id}")["worker"] == "w1@test", LIMIT_S, "a start")
    try:
        # The worker is shown as soon as the task is delivered, before it runs.
        held = lambda: shop.client.browse("celery", state="checked_out").messages  # noqa: E731
        eventually(lambda: any(each.running for each in held()), LIMIT_S, "a running task")
        assert shop.json("task", "show", id)["worker"] == "w1@test"
    finally:
        shop.cli_output("task", "revoke", id, "--yes")
    shop.ended(task_id=id)
    assert "revoked while running" in shop.cli_output("task", "show", id)


def test_crashed_worker_is_listed_with_its_lost_tasks(shop: Shop) -> None:
    with shop.worker("w3", "doomed") as worker:
        worker.wait_ready()
        id = shop.app.send_task("shop.reports.make", (60,), queue="doomed").id
        held = lambda: shop.client.browse("doomed", state="checked_out").messages  # noqa: E731
        eventually(lambda: any(each.running for each in held()), LIMIT_S, "a running task")
        worker.kill()
    (gone,) = eventually(lambda: shop.http("GET", "/workers/gone?died=1"), 30, "its absence")
    assert (gone["worker"], [each["task_id"] for each in gone["tasks"]]) == ("w3@test", [id])
    day_and_time = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(gone["at_ms"] // 1000))
    assert f"disconnected unexpectedly at {day_and_time} UTC; 1 task was lost" in shop.cli_output(
        "worker", "list", "--lost"
    )
    loss = {"worker": "w3@test", "at_ms": gone["at_ms"]}
    seen = shop.http("GET", f"/tasks/{id}")
    assert (seen["state"], seen["lost"], seen["arguments"]) == ("LOST", loss, "(60,)")
    assert "lost with w3@test at" in shop.cli_output("task", "show", id)
    with shop.worker("w4", "doomed"):
        shop.ended(task_id=id)
    assert shop.json("task", "show", id)["lost"] == loss
    assert id in shop.cli_output("worker", "list", "--lost", "--died")
    assert "1 lost, which may have run" in shop.cli_output(
        "task", "retry", "--queue", "doomed", "--dry-run"
    )


def test_history_limits_are_set_and_deletion_needs_confirmation(shop: Shop) -> None:
    shop.failed("limits")
    limits = ("task", "history-limits")
    assert "for 30 days, up to 2 GiB" in shop.cli_output(*limits, "--keep", "30d", "--size", "2GiB")
    assert shop.http("PUT", "/history/limits", {"keep": "12h"})["bytes_max"] == 2 << 30
    assert "for 12 hours" in shop.cli_output("task", "history-size")
    assert "has no unit" in shop.cli_output(*limits, "--keep", "30", code=2)
    assert "deletes its" in shop.cli_output(*limits, "--keep", "off", code=2)
    shop.cli_output(*limits, "--keep", "off", "--yes")
    eventually(lambda: not shop.http("GET", "/history/size")["tasks"], LIMIT_S, "no history")
    assert "the task history is disabled" in shop.cli_output("task", "list")
    shop.cli_output(*limits, "--keep", "7d")
