"""Tests for retrying a whole workflow, and for the errbacks and steps that a retry reports."""

import json
from datetime import timedelta

import pytest
from celery import chord, group
from celery.exceptions import Ignore
from click.testing import CliRunner

from broker.actions.tasks.retry_many import RunAgain
from broker.cli.commands.queues import queue as queue_commands
from broker.client import TaskFilter, run_again
from broker.errors import ConfigError, NotFound
from broker.http.messages import MessageChoice, change_messages
from broker.tasks.repair.retry_message import retry_id
from kombu_transport import safe_defaults
from tests.kombu_transport.lifecycle.failing_chord import Orders, failures
from tests.kombu_transport.lifecycle.support import history_of, lose_next_task

pytestmark = pytest.mark.slow


@pytest.fixture
def shop(app, client, start_worker):
    shop = Orders(app, client)

    @app.task(name="nightly", shared=False)
    def nightly():
        chord([shop.price.s(n) for n in (1, 2, 4)], shop.total.s().on_error(shop.refund()))()

    @app.task(name="replaced", bind=True, shared=False)
    def replaced(self):
        return self.replace(chord([shop.price.s(n) for n in (1, 2, 4)], shop.total.s()))

    start_worker()
    return shop


CONFIRMED = ("--no-skip-errbacks", "--yes")
SHAPES = {  # each has two failing steps; the number is that of all steps
    "group": (3, lambda p, d, t, s: group(p(1), p(2), p(4))),
    "group of chains": (6, lambda p, d, t, s: group([p(n) | d() for n in (1, 2, 4)])),
    "chord of chains": (7, lambda p, d, t, s: chord([p(n) | d() for n in (1, 2, 4)], t())),
    "chord of chords": (5, lambda p, d, t, s: chord([chord([p(1), p(2)], t()), p(4)], t())),
    "stages": (6, lambda p, d, t, s: p(1) | d() | group(p(2), p(4)) | t() | d()),
    "two chords": (6, lambda p, d, t, s: group(p(1), p(3)) | t() | group(p(2), p(4)) | t()),
    "two groups": (5, lambda p, d, t, s: group(p(2), p(4)) | group(p(1), p(3)) | t()),
    "sent by a task": (6, lambda p, d, t, s: s("nightly")),
    "replaced": (5, lambda p, d, t, s: s("replaced") | d()),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_workflow_retry_runs_each_step_once_from_any_id(shop, shape):
    steps, build = SHAPES[shape]
    result = shop.run(build(shop.price.si, shop.double.s, shop.total.s, shop.app.signature))
    ids = {result.id, *(id for run in shop.runs() for id in (run.task_id, run.group_id) if id)}
    failed = {run.task_id for run in failures(shop.client)}
    shop.run(shop.price.s(2))  # not part of the workflow
    for id in ids:
        seen = shop.preview(workflow=id)
        assert {each.task_id for each in seen.tasks} == failed
        assert (seen.sent, seen.without_message, seen.effects.warnings) == (2, 0, [])
    for shop.broken, text in (({4}, "retried 2 tasks\n"), ((), "retried 1 task"), ((), "nothing")):
        done = shop.retry("--workflow", result.id, *CONFIRMED)
        assert done.exit_code == 0 and done.stdout.startswith(text), done.output
        shop.drain()
    assert sum(run.state == "success" for run in shop.runs()) == steps


def test_workflow_retry_rejects_unknown_id(client):
    with pytest.raises(NotFound, match="the ID 'nope' was not found"):
        RunAgain(workflow="nope").act(client)
    with pytest.raises(ConfigError, match="blank"):
        RunAgain(workflow=" ")


def assert_incomplete(shop, id, reason):
    shop.broken = set()
    for _ in range(2):  # the second call has nothing left to send
        done = shop.retry("--workflow", id, *CONFIRMED)
        assert done.exit_code == 1 and done.stdout.count(reason) == 1, done.output
        shop.drain()
    assert shop.bodies == []


def test_workflow_retry_reports_other_backend(app, client, start_worker):
    app.conf.result_backend = "cache+memory://"
    app.backend.client.close = lambda: None  # for the `app` fixture
    shop = Orders(app, client)
    start_worker()
    result = shop.run(chord([shop.price.s(1), shop.price.s(2)], shop.total.s()))
    assert_incomplete(shop, result.id, "another result backend")


def test_workflow_retry_reports_revoked_part(shop):
    late = shop.price.s(1).set(countdown=600, task_id="late")
    result = shop.run(chord([late, shop.price.s(2)], shop.total.s().on_error(shop.refund())))
    seen = shop.preview(workflow="late")  # the chord is still open, so its errback has not run
    assert (seen.effects.errbacks, seen.effects.next_steps) == ({}, {"lifecycle.total": 1})
    shop.client.revoke_tasks(["late"])
    assert history_of(shop.client, "late", 1) == ["revoked"]
    assert_incomplete(shop, result.id, "step lifecycle.price was revoked")


def test_workflow_retry_reports_revoked_step_of_chain(shop):
    result = shop.run(shop.price.s(1).set(countdown=600, task_id="first") | shop.double.s())
    shop.client.revoke_tasks(["first"])
    assert history_of(shop.client, "first", 1) == ["revoked"]
    for id in ("first", result.id):
        assert_incomplete(shop, id, "step lifecycle.price was revoked")


def test_workflow_retry_reports_expired_next_step(shop):
    soon, late = (shop.app.now() + timedelta(hours=hours) for hours in (-1, 1))
    for expires in (late, 60):
        id = shop.run(shop.price.s(2) | shop.double.s().set(expires=expires)).id
        assert shop.preview(workflow=id).effects.warnings == []
    id = shop.run(shop.price.s(2) | shop.double.s().set(expires=soon)).id
    shop.broken = set()
    done = shop.retry("--workflow", id, "--yes")
    shop.drain()
    assert done.exit_code == 1 and "step lifecycle.double has expired" in done.stdout
    assert history_of(shop.client, id, 1) == ["revoked"]


def test_workflow_retry_names_finished_steps_that_will_run_again(app, client, start_worker):
    shop = Orders(app, client)

    @app.task(name="charge", bind=True, shared=False)
    def charge(self):
        if shop.broken:  # as if it had crashed after this publish, and its rerun had failed
            app.signature(self.request.chain[-1]).delay(1)
            raise KeyError("already charged")
        return 1

    start_worker()
    id = shop.run(charge.s() | shop.double.s()).id
    shop.broken = set()
    assert (
        "already sent and will run again: lifecycle.double" in shop.retry("--workflow", id).output
    )
    assert shop.retry("--workflow", id, "--yes").exit_code == 0
    shop.drain()
    assert history_of(client, id, 2) == ["success"] * 2


def test_workflow_retry_completes_compressed_chain_in_chord(shop):
    part = shop.price.s(2).set(compression="zlib") | shop.double.s()
    result = shop.run(chord([part, shop.price.s(1)], shop.total.s()))
    shop.broken = set()
    done = shop.retry("--workflow", result.id, *CONFIRMED)
    shop.drain()
    assert (done.exit_code, shop.bodies) == (0, [[4, 1]])


def test_workflow_retry_leaves_out_failed_errback(shop):
    shop.broken.add("refund")
    result = shop.run((shop.price.s(2) | shop.double.s()).on_error(shop.refund()))
    assert shop.preview().sent == 2
    assert shop.preview(workflow=result.id).names == {"lifecycle.price": 1}


ERRBACKS = {  # in each, the errback `e` fails
    "later step": lambda p, t, e: p(2).on_error(t([]).set(immutable=True) | e),
    "compressed": lambda p, t, e: p(2).set(compression="zlib").on_error(e),
    "chord": lambda p, t, e: p(1) | chord([p(1), p(2)], t().on_error(e)),
}


@pytest.mark.parametrize("shape", ERRBACKS)
def test_workflow_retry_leaves_out_indirect_errbacks(app, client, start_worker, shape):
    shop = Orders(app, client)

    @app.task(name="undo", shared=False)
    def undo(value):
        raise OSError

    start_worker()
    shop.run(ERRBACKS[shape](shop.price.si, shop.total.s, undo.s()))
    assert "undo" in shop.preview().names
    for run in shop.runs():
        assert shop.preview(workflow=run.task_id).names == {"lifecycle.price": 1}


def test_workflow_retry_reports_step_that_it_cannot_retry(app, client, start_worker):
    shop = Orders(app, client)

    @app.task(name="skip", shared=False)
    def skip():
        raise Ignore

    start_worker()
    result = shop.run(chord([skip.s(), shop.price.s(1)], shop.total.s()))
    assert_incomplete(shop, result.id, "step skip raised Ignore")


def test_workflow_retry_completes_chord_under_key_prefix(app, client, start_worker):
    app.conf.result_backend_transport_options = {"global_keyprefix": "shop"}
    shop = Orders(app, client)
    start_worker()
    assert app.backend.get_key_for_chord("id").startswith("shop")
    result = shop.run(chord([shop.price.s(1), shop.price.s(2)], shop.total.s()))
    shop.broken = set()
    done = shop.retry("--workflow", result.id, "--yes")
    shop.drain()
    assert (done.exit_code, shop.bodies) == (0, [[1, 2]]), done.output


def test_retry_output_and_exit_codes_for_scripts(shop):
    id = shop.run(shop.price.s(2).on_error(shop.refund())).id
    assert shop.retry("--workflow", "", "--since", "1h", "--yes").exit_code == 2
    assert json.loads(shop.retry(id, *CONFIRMED, "--dry-run", "--json").stdout)["dry_run"]
    assert shop.retry(id, *CONFIRMED).stdout == f"{retry_id(failures(shop.client)[-1])}\n"


LINKED = {  # the steps that follow, and a workflow with the errback `e`
    "task": ("double", lambda p, d, t, e: p(2).set(link=d()).on_error(e)),
    "chain": ("double total", lambda p, d, t, e: (p(2) | group(d(), d()) | t()).on_error(e)),
    "later step": ("double", lambda p, d, t, e: p(2) | d().on_error(e)),
    "body": ("double total", lambda p, d, t, e: chord([p(1), p(2) | d()], t().on_error(e))),
    "chain as body": (
        "total double",
        lambda p, d, t, e: chord([p(1), p(2)], t() | d()).on_error(e),
    ),
    "step of body": ("total double", lambda p, d, t, e: chord([p(1), p(2)], t().on_error(e) | d())),
    "outer body": (
        "total",
        lambda p, d, t, e: chord([chord([p(1), p(2)], t()), p(3)], t().on_error(e)),
    ),
}


@pytest.mark.parametrize("errback", ["refund", "alert"])
def test_retry_names_exactly_the_errbacks_that_ran(shop, errback):
    for shape, (steps, build) in LINKED.items():
        shop.called.clear()
        shop.run(build(shop.price.si, shop.double.s, shop.total.s, getattr(shop, errback)()))
        for _ in range(2):  # the message of a retry no longer contains its chord
            done = shop.retry("--task-id", failures(shop.client)[0].task_id, *CONFIRMED, "--json")
            assert done.stdout.startswith("{"), (shape, done.output, done.exception)
            effects = json.loads(done.stdout)["effects"]
            assert (set(effects["errbacks"]), effects["unknown"]) == (shop.called, 0), shape
            assert list(effects["next_steps"]) == [f"lifecycle.{e}" for e in steps.split()], shape
            shop.drain()


def test_retry_names_the_errbacks_of_pickled_tasks(app, client, start_worker):
    app.conf.update(task_serializer="pickle", accept_content=["pickle", "json"])
    shop = Orders(app, client)
    start_worker()
    for shape, (_, build) in LINKED.items():
        shop.called.clear()
        shop.run(build(shop.price.si, shop.double.s, shop.total.s, shop.refund()))
        effects = shop.preview(task_id=failures(client)[0].task_id).effects
        assert (set(effects.errbacks), effects.unknown) == (shop.called, 0), shape


def test_retry_skips_task_whose_errback_ran_by_default(shop, monkeypatch):
    refunded = shop.run((shop.price.s(2) | shop.double.s()).on_error(shop.refund())).parent.id
    with monkeypatch.context() as patch:  # as a client of 0.5.0 sends it
        patch.setattr("kombu_transport.message.link_summary", lambda headers, links: {})
        shop.run(shop.price.s(2).set(compression="zlib"))
    shop.run(shop.price.s(4))
    shop.broken = set()
    done = shop.retry("--since", "1h", "--yes")
    assert done.exit_code == 1 and done.stdout.startswith(
        "retried 1 task; skipped: 1 whose errbacks ran (refund), 1 whose errbacks are unknown"
    )
    ways = (["--since", "1h"], ["--workflow", refunded], [refunded], [refunded, "--force"])
    for words in (*ways, ["--since", "1h", "--json"]):
        done = shop.retry(*words, "--yes")
        assert done.exit_code == 1 and "refund" in done.output, words
    counts = run_again(shop.client, TaskFilter())
    assert (counts["sent"], counts["skipped_errbacks"]) == (0, 2)
    answer = RunAgain(since="1h").act(shop.client)
    assert (answer.sent, answer.skipped_errbacks, answer.incomplete) == (0, 2, True)
    shop.drain()
    assert not list(shop.client.tasks.runs(TaskFilter(task="double")))

    named = "errbacks already ran for 1 task: refund\nsteps that follow: lifecycle.double\n"
    for words in ways:
        assert named in shop.retry(*words, "--no-skip-errbacks", "--dry-run").stdout
    unconfirmed = shop.retry("--since", "1h", "--no-skip-errbacks").output
    assert named + "errbacks and later steps are unknown for 1 task" in unconfirmed
    assert shop.retry("--since", "1h", *CONFIRMED).exit_code == 0
    shop.drain()
    assert len(list(shop.client.tasks.runs(TaskFilter(task="double")))) == 1


def test_retry_exits_with_1_only_if_a_task_stays_failed(shop):
    shop.run(chord([shop.price.s(1), shop.price.s(2)], shop.total.s()))
    assert shop.retry("--task", "total", "--yes").exit_code == 1  # only the unsent body
    shop.broken = set()
    done = shop.retry("--since", "1h", "--yes", "--json")
    assert (done.exit_code, json.loads(done.stdout)["without_message"]) == (0, 1)
    shop.broken = {4}
    shop.run(shop.price.s(4) | shop.double.si("x" * 70_000))
    shop.client.purge_queue("celery.failed")
    assert shop.retry("--since", "1h", "--dry-run").exit_code == 0
    done = shop.retry("--since", "1h", "--yes", "--json")
    assert (done.exit_code, json.loads(done.stdout)["incomplete"]) == (1, True)


def test_dead_letter_whose_errback_ran_is_skipped_by_default(app, client, start_worker):
    def command(*words):
        return CliRunner().invoke(queue_commands, [*words, "--yes", "--url", app.conf.broker_url])

    safe_defaults(app, keep_failed=True)
    shop = Orders(app, client)
    start_worker()
    shop.run((shop.price.s(2) | shop.double.s()).on_error(shop.refund()))
    other = shop.run(shop.price.s(4))
    shop.broken = set()
    done = command("redrive", "celery.failed")
    assert done.exit_code == 1 and done.stdout.startswith("returned 1 message\nskipped 1 message")
    assert "refund" in done.stdout and "--no-skip-errbacks" in done.stdout
    assert command("move", "celery.failed", "--to", "celery").exit_code == 1
    answer = change_messages(client, "celery.failed", MessageChoice(), verb="redrive")
    assert (answer.done, answer.skipped_errbacks, answer.incomplete) == (0, 1, True)
    shop.drain()
    assert history_of(client, other.id, 2) and not list(
        client.tasks.runs(TaskFilter(task="double"))
    )
    assert command("redrive", "celery.failed", "--no-skip-errbacks").exit_code == 0
    shop.drain()
    assert len(list(client.tasks.runs(TaskFilter(task="double")))) == 1


def test_retry_names_errback_of_lost_task(app, client, start_worker):
    shop = Orders(app, client)
    result = (shop.price.s(1) | shop.double.s()).on_error(shop.alert()).delay()
    lose_next_task(app.conf.broker_url)
    start_worker()
    assert history_of(client, result.parent.id, 1) == ["lost"]
    seen = shop.preview()
    assert (seen.lost, set(seen.effects.errbacks), shop.called) == (1, {"alert"}, {"alert"})


def test_redrive_names_errbacks(app, client, start_worker):
    safe_defaults(app, keep_failed=True)
    shop = Orders(app, client)
    start_worker()
    shop.run((shop.price.s(2) | shop.double.s()).on_error(shop.refund()))
    shop.run(chord([shop.price.s(1), shop.price.s(2)], shop.total.s().on_error(shop.alert())))
    for options in (["--dry-run"], [], ["--yes"]):
        words = ["redrive", "celery.failed", *options, "--url", app.conf.broker_url]
        output = CliRunner().invoke(queue_commands, [*words, "--no-skip-errbacks"]).output
        assert "errbacks already ran for 2 tasks: refund, alert" in output
        assert "steps that follow: lifecycle.double, lifecycle.total" in output
        assert "task retry" not in output


def test_redrive_of_chain_in_chord_points_to_retry(app, client, start_worker):
    safe_defaults(app, keep_failed=True)
    shop = Orders(app, client)
    start_worker()
    shop.run(chord([shop.price.s(2) | shop.double.s(), shop.price.s(1)], shop.total.s()))
    shop.broken = set()
    words = ["redrive", "celery.failed", "--yes", "--url", app.conf.broker_url]
    output = CliRunner().invoke(queue_commands, words).output
    assert "raftmq task retry" in output and "steps that follow: lifecycle.double\n" in output
    shop.drain()
    assert shop.bodies == []
    shop.retry(failures(client)[0].task_id, "--force")
    shop.drain()
    assert shop.bodies == [[4, 1]]


def test_step_after_redrive_is_not_taken_for_errback_of_same_name(app, client, start_worker):
    safe_defaults(app, keep_failed=True)
    shop = Orders(app, client)
    start_worker()
    result = shop.run(shop.price.s(2).on_error(shop.refund()) | shop.refund())
    shop.broken = {"refund"}
    words = ["redrive", "celery.failed", *CONFIRMED, "--url", app.conf.broker_url]
    CliRunner().invoke(queue_commands, words)
    shop.drain()
    assert [each.task_id for each in shop.preview(workflow=result.id).tasks] == [result.id]


def test_workflow_retry_reports_step_without_message(shop):
    large = shop.price.s(2) | shop.double.si("x" * 70_000)
    result = shop.run(group(large, shop.price.s(4)))
    shop.client.purge_queue("celery.failed")
    assert_incomplete(shop, result.id, "step lifecycle.price is skipped")
