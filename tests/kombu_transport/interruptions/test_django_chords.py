"""Tests that a chord with django-celery-results ends once, after a crash or a redelivery."""

from collections import Counter
from functools import partial

import pytest
from celery import group
from celery.app.task import Context

from broker.tasks.selection import redrive
from kombu_transport.message import QUEUE_PROPERTY, RUN_PROPERTY
from kombu_transport.worker.outcome.claims import decide
from tests.kombu_transport.interruptions.site import WAIT_S, call
from tests.kombu_transport.lifecycle.backends import postgresql
from tests.kombu_transport.lifecycle.support import history_of
from tests.support.celery_worker import lines_of
from tests.support.cluster import eventually
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow

SHORT = {"session_grace": 1}


def django_settings(site):
    return {"result_backend": "django-db", "database": site.enter_context(postgresql(site.folder))}


def run_through_crash(site, steps, crash, *, has_errback=False, while_down=None):
    """Send a chord, crash as in "before ChordCounter worker", and let the chord's last part end."""
    moment, place, victim = crash.split()
    worker = partial(site.worker, settings=django_settings(site), options=SHORT)
    worker(concurrency=1)  # so that the whole chord is sent before the crash
    (order := site.folder / f"crash-{moment}").write_text(f"{place} {victim}")
    site.producer().send_task("send chord", (steps, has_errback))
    if "go" in steps[0].args:
        eventually(lambda: [*site.client.tasks.runs()], WAIT_S, "the chord to be sent")
        site.wait_for("x")
        site.release("go")
    eventually(lambda: not order.exists(), WAIT_S, "the crash")
    if while_down is not None:
        while_down()
    worker("w2", concurrency=2, queue="celery,last" if victim == "worker" else "last")
    site.wait_drained()
    assert not site.runs().keys() & {"undo-body", "undo-chord"}
    site.release("last")


@pytest.mark.parametrize("is_chain", [True, long_case(False)])
@pytest.mark.parametrize(
    ("first", "endings", "has_errback", "expected"),
    [
        ("original", ("return", "raise"), True, "undo-body"),
        ("original", ("raise", "return"), True, "undo-chord"),
        long_case("original", ("return", "return"), False, "undo-body"),
        ("redelivery", ("return", "return"), False, "undo-body"),
    ],
)
def test_chord_counts_part_that_ran_twice_once(
    site, first, endings, has_errback, expected, is_chain
):
    app = site.start().producer()
    worker = partial(site.worker, pool="threads", concurrency=2, settings=django_settings(site))
    worker(proxied=True, options=SHORT)
    steps = [call(app, "contested", "x", *endings), *[call(app, "early", "step")] * is_chain]
    app.send_task("send chord", (steps, has_errback))
    site.wait_for("original-x")
    worker("w2", queue="celery,last")
    site.stall()
    site.wait_for("redelivery-x")
    site.restore()
    for count, gate in enumerate([first, *({"original", "redelivery"} - {first})], 1):
        site.release(gate)
        eventually(lambda n=count: len(lines_of(site.folder / "ends")) == n, WAIT_S, gate)
    site.wait_drained()
    site.release("last")
    site.wait_for(expected)
    later = ["step"] if is_chain and expected == "undo-body" else []
    assert site.runs() == Counter(["original-x", "redelivery-x", *later, "last", expected])


@pytest.mark.parametrize(
    ("part", "expected"),
    [
        (("then", "x", "", "return"), "undo-body"),
        long_case(("then", "x", "", "raise"), "undo-chord"),
        (("charge or drop", "x", "return", "return"), "undo-body"),  # is requeued
    ],
)
def test_chord_counts_part_that_is_killed_while_counting(site, part, expected):
    app = site.start().producer()
    site.worker(pool="prefork", concurrency=2, queue="celery,last", settings=django_settings(site))
    site.release("hang-before-ChordCounter")
    part = call(app, *part).set(time_limit=3)
    part.link(call(app, "early", "linked") | call(app, "early", "linked"))
    app.send_task("send chord", ([part], True))
    site.wait_for("hanging")
    site.wait_drained()
    site.release("last")
    site.wait_for(expected)
    linked = ["linked"] * 2 if expected == "undo-body" else []
    assert site.runs() == Counter(["x", "hanging", *linked, "last", expected])


@pytest.mark.parametrize(
    ("part", "crash", "has_errback"),
    [
        (("early", "x", "go"), "before ChordCounter worker", False),
        (("early", "x", "go"), "after ChordCounter worker", False),
        long_case(("early", "x", "go"), "before ChordCounter worker", True),
        (("charge", "x", "return"), "before ChordCounter process", True),
        (("charge", "x", "return"), "after ChordCounter worker", True),
        long_case(("charge or drop", "x", "return"), "before ChordCounter process", True),
        (("charge or drop", "x", "return"), "before ChordCounter process", False),
        (("charge", "x", "return"), "before ChordCounter process", False),
    ],
)
def test_chord_counts_part_that_crashes_while_counting(site, part, crash, has_errback):
    app = site.start().producer()
    run_through_crash(site, [call(app, *part)], crash, has_errback=has_errback)
    site.wait_for("undo-body")
    site.wait_drained()
    assert site.runs() == Counter(["x", "last", "undo-body"])


def hold_last_part(site, part, has_errback, **how):
    """Start `part` in a worker of its own, once the chord's other part is counted."""
    app, settings = site.producer(), django_settings(site)
    site.release("last")
    worker = partial(site.worker, settings=settings, options=SHORT)
    worker("w0", pool="solo", queue="celery,last")
    app.send_task("send chord", ([part.set(queue="first")], has_errback))
    runs = site.client.tasks.runs
    eventually(lambda: any(run.task == "late" for run in runs()), WAIT_S, "the other part")
    worker(queue="first", **how)
    site.wait_for("x")
    return partial(worker, "w2", pool="solo", queue="first")


def assert_runs_when_idle(site, *names):
    def is_idle():
        queue = site.cluster.queue("first")
        return not (queue.ready or queue.checked_out or queue.unfinalized)

    site.wait_for(*names)
    eventually(is_idle, WAIT_S, "the part to be settled")
    site.wait_drained()
    assert site.runs() == Counter(["x", "last", *names])


@pytest.mark.parametrize("has_errback", [False, long_case(True)])
def test_body_is_sent_if_last_part_times_out_while_sending_it(site, has_errback):
    site.release("hang-before-undo")
    part = call(site.start().producer(), "early", "x").set(time_limit=5)
    hold_last_part(site, part, has_errback)
    assert_runs_when_idle(site, "hanging", "undo-body")


def test_worker_does_not_wait_for_lock_of_timed_out_process(site):
    app = site.start().producer()
    site.worker(concurrency=1, queue="celery,last", settings=django_settings(site))
    site.release("last")
    site.release("hang-before-locking undo")
    body = call(app, "undo", "body").on_error(app.signature("locking undo"))
    part = call(app, "then", "x", "", "raise").set(time_limit=5, queue="first")
    app.send_task("send chord", ([part], False, body))
    site.wait_for("last")
    app.control.add_consumer("first")
    assert_runs_when_idle(site, "hanging", "undone")


@pytest.mark.parametrize(
    ("ending", "crash"),
    [
        ("return", "before process"),
        long_case("return", "before worker"),
        long_case("raise", "before process"),
        ("raise", "before worker"),
        ("return", "after worker"),
        ("return", "after process"),
    ],
)
def test_chord_ends_once_if_last_part_crashes_while_ending_it(site, ending, crash):
    part = call(site.start().producer(), "then", "x", "go", ending).set(task_id="part")
    start_next_worker = hold_last_part(site, part, ending == "raise")
    moment, victim = crash.split()
    (order := site.folder / f"crash-{moment}").write_text(f"undo {victim}")
    site.release("go")
    eventually(lambda: not order.exists(), WAIT_S, "the crash")
    if victim == "worker":
        start_next_worker()
    assert_runs_when_idle(site, "undo-body" if ending == "return" else "undo-chord")
    assert history_of(site.client, "part", 1) == ["success" if ending == "return" else "failure"]


@pytest.mark.parametrize("task", ["late", long_case("early")])
def test_body_is_sent_once_if_last_part_is_cut_off(site, task):
    part = call(site.start().producer(), task, "x", "go")
    start_next_worker = hold_last_part(site, part, False, pool="threads", proxied=True)
    site.stall()
    site.release("go")
    eventually((site.folder / "sending-undo").exists, WAIT_S, "the first run to send the body")
    start_next_worker()
    site.wait_for("undo-body")
    site.restore()
    log = site.folder / "proxied" / "worker-w1.log"
    eventually(lambda: " succeeded in " in log.read_text(), WAIT_S, "the first run to end")
    assert_runs_when_idle(site, *["x"] * (task == "late"), "undo-body")


@pytest.mark.parametrize("way", ["replacement", "chain"])
def test_partly_sent_chord_is_sent_again(site, way):
    app = site.start().producer()
    if way == "chain":
        members = group(call(app, "early", name) for name in "ab")
        steps = [call(app, "late", "x"), members, call(app, "late", "after")]
    else:
        steps = [call(app, "then", "x", "", "replace with group")]
    site.worker(concurrency=2, queue="celery,last", settings=django_settings(site))
    (crash := site.folder / "crash-after").write_text("early process")
    site.release("last")
    app.send_task("send chord", (steps, True))
    site.wait_for("undo-body")
    site.wait_drained()
    assert not crash.exists()
    assert site.runs() == Counter(["x", *"ab", *["after"] * (way == "chain"), "last", "undo-body"])


@pytest.mark.parametrize("pool", ["prefork", long_case("gevent")])
def test_chord_waits_for_part_that_time_limit_has_requeued(site, pool):
    app = site.start().producer()
    site.worker(pool=pool, concurrency=2, queue="celery,last", settings=django_settings(site))
    site.release("last")
    part = call(app, "charge or drop", "x", "hang", "return").set(time_limit=3)
    app.send_task("send chord", ([part], False))
    site.wait_for("undo-body")
    assert site.runs() == Counter(["x", "hanging", "x", "last", "undo-body"])


def test_chord_counts_succeeded_part_whose_redelivery_is_purged(site):
    def purge():
        eventually(lambda: site.cluster.queue("celery").ready, WAIT_S, "the requeue")
        site.client.purge_queue("celery")

    app = site.start().producer()
    run_through_crash(
        site, [call(app, "late", "x")], "before ChordCounter worker", while_down=purge
    )
    site.wait_for("undo-body")
    assert site.runs() == Counter(["x", "last", "undo-body"])


@pytest.mark.parametrize(
    ("crash", "has_errback"),
    [
        ("before ChordCounter process", True),
        long_case("before ChordCounter process", False),
        ("before ChordCounter worker", False),
        ("after FAILURE worker", False),  # the later step has no state yet
    ],
)
def test_chord_fails_if_chain_crashes_while_failing(site, crash, has_errback):
    app = site.start().producer()
    site.release("watch-failures")
    steps = [call(app, "then", "x", "go", "raise"), call(app, "early", "step")]
    run_through_crash(site, steps, crash, has_errback=has_errback)

    def has_body_failed():
        return ("undo", "failure") in {(run.task, run.state) for run in site.client.tasks.runs()}

    eventually(has_body_failed, WAIT_S, "the body to fail")
    errbacks = ["undo-chord"] * has_errback
    site.wait_for(*errbacks)  # they are sent after the body is recorded
    site.wait_drained()
    assert site.runs() == Counter(["x", "last", *errbacks])


@pytest.mark.parametrize(("ending", "expected"), [("return", "undo-body"), ("raise", "undo-chord")])
def test_chord_waits_for_part_that_ends_in_group(site, ending, expected):
    app = site.start().producer()
    site.worker(pool="threads", concurrency=2, queue="celery,last", settings=django_settings(site))
    members = group(call(app, "early", name) for name in "abc")
    app.send_task("send chord", ([call(app, "then", "x", "", ending), members], True))
    site.wait_for("x", "last")
    site.wait_drained()
    site.release("last")
    site.wait_for(expected)
    site.wait_drained()
    assert site.runs() == Counter(["x", *("abc" if ending == "return" else ""), "last", expected])


@pytest.mark.parametrize("max_retries", [3, 0])
def test_chord_part_that_has_succeeded_is_not_retried_after_crash(site, max_retries):
    app = site.start().producer()
    retrying = {"retry_on_worker_lost": True, "default_retry_delay": 0, "max_retries": max_retries}
    settings = {**django_settings(site), "task_annotations": {"charge": retrying}}
    site.worker(pool="prefork", concurrency=2, queue="celery,last", settings=settings)
    (crash := site.folder / "crash-before").write_text("ChordCounter process")
    part = call(app, "charge", "x", "return", "return").on_error(call(app, "undo", "x"))
    part.link(call(app, "early", "linked"))
    app.send_task("send chord", ([part], True))
    eventually(lambda: not crash.exists(), WAIT_S, "the crash")
    site.wait_drained()
    assert site.runs() == Counter(["x", "linked", "last"])
    site.release("last")
    site.wait_for("undo-body")


def test_chord_part_can_be_redriven_after_crash_in_its_errbacks(site):
    app = site.start().producer()
    site.client.set_policy("parking", "^celery$", {"dead-letter-exchange": "none"})
    site.worker(pool="prefork", settings=django_settings(site))
    (crash := site.folder / "crash-before").write_text("undo process")
    part = call(app, "charge or drop", "x", "raise", "return").on_error(call(app, "undo", "x"))
    app.send_task("send chord", ([part.set(task_id="part")], False))
    parked = eventually(lambda: site.client.browse("celery", "parked").messages, WAIT_S, "it")
    assert not crash.exists()
    properties = {QUEUE_PROPERTY: "celery", RUN_PROPERTY: (0, parked[0].id)}
    run = Context(id="part", properties=properties, fencing_token=2**62)
    eventually(lambda: decide(site.client, run, None) is None, WAIT_S, "no claim")
    redrive(site.client, "celery")(parked)
    eventually(lambda: site.runs() == {"x": 2, "undo-x": 1}, WAIT_S, "the second run")


@pytest.mark.parametrize("obstacle", ["atomic", "ignore_result", "replica"])
def test_chord_finishes_although_the_database_would_hide_a_part(site, obstacle):
    app = site.start().producer()
    settings = django_settings(site) | {"has_replica": obstacle == "replica"}
    site.worker(concurrency=2, settings=settings)
    options = {"ignore_result": True} if obstacle == "ignore_result" else {}
    app.send_task("send plain chord", (obstacle == "atomic",), options)
    eventually(lambda: len([*site.client.tasks.runs()]) >= 2, WAIT_S, "the parts to end")
    site.release("commit")
    eventually(lambda: len(lines_of(site.folder / "runs")) == 4, WAIT_S, "the body")
    site.wait_drained()
    assert (site.folder / "runs").read_text().count("after-['a', 'b']") == 1


@pytest.mark.long
def test_soft_time_limit_of_ended_part_does_not_interrupt_the_sending_of_the_body(site):
    app = site.start().producer()
    site.release("last")
    site.worker(queue="celery,last", settings=django_settings(site))
    app.send_task("send chord", ([call(app, "early", "x")], True, "slow"))
    site.wait_for("slow")
    site.wait_drained()
    assert site.runs() == Counter(["x", "last", "slow"])
