"""Incidents of tasks, workers, schedules and clients.

Each function causes an incident, yields while it is reported, and then applies the runbook's fix.
"""

import re
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Celery
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError

from broker.health.rules import LAPSES, WAITERS
from tests.end_to_end.incidents.channels import wait_for_heartbeats, wait_reported
from tests.end_to_end.incidents.deployment import DAY, HOUR, MINUTE, WAIT_S
from tests.support.cluster import eventually
from tests.support.link import PROXY_HOST, Link

RECENT = 7 * MINUTE
"""Long enough for an event to leave the last five minutes, which are counted in whole minutes."""


def _proxy(site):
    """Return a proxy and its URL. The node must advertise `PROXY_HOST`, or clients bypass it."""
    link = site.stack.enter_context(Link(site.nodes[0].address, PROXY_HOST, site.nodes[0].port))
    return link, f"raftmq://{link.address}//"


def _graces(seconds):
    options = {"session_grace": seconds, "silence_grace": 75}
    return {"broker_transport_options": options, "result_backend_transport_options": options}


def blocked_port(site):
    link, url = _proxy(site)
    link.cut()
    app = Celery(broker=url, set_as_current=False)
    app.conf.broker_transport_options = {"publish_timeout": 1}
    with app.connection_for_write() as connection, pytest.raises(OperationalError):
        app.send_task("work", connection=connection)
    yield
    site.worker()
    site.send()
    site.wait_for("done")


def full_queue(site):
    site.run("cluster limits --set ready_per_queue_max=10")
    with pytest.raises(Exception, match="ready_per_queue_max"):
        site.send(times=100)
    yield
    site.worker()
    site.wait_drained()
    site.send()


def failing_task(site):
    site.worker()
    bug = site.fault("bug")
    site.send(times=6)
    site.wait_drained()
    yield
    site.run("task pause work")
    bug.unlink()
    site.run("task resume work")
    site.run("task retry --error KeyError --since 2h --yes")
    site.wait_for("done", 6)


def slow_task(site):
    site.worker(threads=20)
    site.send(times=20)
    site.wait_drained()
    site.skip(RECENT)
    slowdown = site.fault("slowdown")
    site.send(times=20)
    yield
    slowdown.unlink()
    site.send(times=100)


def hung_task(site):
    site.worker(broker_transport_options={"hung_task_after": 0.5})
    site.send(times=30)
    site.wait_drained()
    site.fault("hang")
    id = site.send()
    yield
    site.run("task terminate --yes", id)


def crash_loop(site):
    site.worker(broker_transport_options={"crash_limit": 1000})  # however long the checks take
    crash = site.fault("crash")
    site.send(times=5)
    yield
    site.run("task pause work")
    crash.unlink()
    site.run("task resume work")
    site.wait_drained()
    site.skip(RECENT)


def retry_storm(site):
    site.worker(threads=4)
    outage = site.fault("outage")
    site.send(times=10)
    yield
    site.run("task pause work")
    outage.unlink()
    site.run("task resume work")
    site.wait_for("done", 10)
    site.skip(RECENT)


def unsupported_celery(site):
    worker = site.worker(fault="from celery.worker.consumer import Mingle; del Mingle.send_hello")
    yield
    worker.stop(WAIT_S)
    site.worker()


def stalled_chord(site):
    hang, worker = site.fault("hang-before-total"), site.worker()
    site.send("nightly")
    site.wait_for("sending-total")
    worker.kill()
    site.skip(RECENT)

    def warning():
        return re.search(r"of chord (\S+) .* no worker has claimed", site.attempt("doctor").stdout)

    id = eventually(warning, WAIT_S, "the claim to be released")[1]
    site.reboot("n1")
    assert warning()[1] == id and site.nodes[0].metric("raftmq_stalled_chords") == 1
    assert site.run("task status --workflow", id).split()[0] in site.run("task workflows")
    assert "All parts have been counted" in site.attempt("task show", id).stdout
    yield
    hang.unlink()
    site.worker()
    site.wait_for("report")
    site.skip(HOUR)


def killed_process(site):
    site.worker(is_unsafe=True)
    crash = site.fault("crash")
    site.send()
    yield
    crash.unlink()
    site.run("task retry --state lost --yes")
    site.wait_for("done")


def killed_worker(site):
    worker, hang = site.worker(), site.fault("hang")
    site.send()
    site.wait_for("started")
    worker.kill()
    yield
    hang.unlink()
    site.worker()
    site.wait_for("done")
    site.skip(HOUR)


def killed_worker_after_a_mute(site):
    first, second = site.worker(), site.worker()
    first.kill()
    wait_reported(site, {"RaftMQWorkerDied"})
    site.run("warning mute RaftMQWorkerDied 1d --worker w1@test")
    site.skip(HOUR)
    wait_reported(site)
    second.kill()
    yield
    site.skip(HOUR)


def early_acknowledgement(site):
    worker, hang = site.worker(is_unsafe=True), site.fault("hang")
    site.send()
    site.wait_for("started")
    wait_for_heartbeats(site, 3)  # until the worker's batched acknowledgement has arrived
    worker.kill()
    yield
    hang.unlink()
    site.worker()
    eventually(lambda: "(work)" in site.attempt("doctor").stdout, WAIT_S, "the task to be kept")
    site.run("task dismiss --lost --yes")
    site.skip(2 * HOUR)  # a node would spread the count over a single skipped hour


def replaced_scheduler(site):
    site.worker()
    assert "shop.Scheduler" in site.check(beat_scheduler="shop.Scheduler")
    site.beat("tick", beat_scheduler="shop.Scheduler")
    site.wait_for("tick")
    assert "shop.Scheduler" in (site.directory / "beat.log").read_text()
    yield
    assert "beat_scheduler" not in site.check(beat_scheduler="raftmq")


def unsafe_settings(site):
    assert "task_acks_late" in site.check(is_unsafe=True)
    yield
    assert "task_acks_late" not in site.check()


def jobs_without_history(site):
    site.run("schedule set books nightly --app shop --every 1d")
    tasks = site.client().tasks
    tasks.keep(keep_ms=0)
    yield
    tasks.keep(keep_ms=DAY * 1000)


def stored_entry_without_scheduler(site):
    site.worker()
    site.run("schedule set hourly work --app shop --every 1h")
    site.skip(HOUR + 2 * MINUTE)
    yield
    site.beat()
    site.wait_for("done")


def dead_scheduler(site):
    site.worker()
    beat = site.beat("tick")
    site.wait_for("tick", 2)
    beat.kill()
    site.skip(2 * MINUTE)
    yield
    site.beat("tick")


def retired_scheduler(site):
    site.worker()
    beat = site.beat("tick")
    site.wait_for("tick", 2)
    beat.terminate()
    beat.wait(WAIT_S)
    site.skip(2 * MINUTE)
    yield
    site.run("schedule forget shop")


def failed_nightly_workflow(site):
    site.worker()
    site.beat()
    bug = site.fault("bug-in-total")
    site.run("schedule set books nightly --app shop --every 1d")
    site.skip(DAY)
    yield
    bug.unlink()
    (id,) = re.findall(r"raftmq task show ([\w-]+)", site.run("schedule list"))
    site.run("task retry --yes --workflow", id)
    site.wait_for("report")
    assert (site.count("part"), site.count("total")) == (2, 1)


def disconnected_workers(site):
    link, url = _proxy(site)
    options = {"session_grace": 600}
    for _ in range(2):
        site.worker(url, broker_transport_options=options)
    link.cut()
    yield
    link.restore()


def restarted_load_balancer(site):
    link, url = _proxy(site)
    worker, hang = site.worker(url, threads=2), site.fault("hang")
    site.send()
    site.wait_for("started")
    link.cut()
    yield
    link.restore()
    hang.unlink()
    site.wait_drained()
    worker.stop(WAIT_S)
    site.worker(url, **_graces(60))
    site.skip(HOUR)
    link.cut()
    time.sleep(7)  # another restart, which exceeds the default grace period
    link.restore()
    site.send(args=["reconnected"])
    site.wait_for("reconnected")


def misspelled_queue(site):
    site.worker()
    id = site.send(queue="celry")
    site.skip(MINUTE)
    yield
    assert "celry" in site.run("task show", id)
    site.run("queue move celry --to celery --task work --yes")
    site.wait_for("done")


def backlog(site):
    site.send(times=3)
    site.skip(HOUR + MINUTE)
    yield
    site.worker()
    site.wait_for("done", 3)


def unregistered_task(site):
    site.worker()
    site.send("new")
    yield
    site.worker(has_new_task=True)
    site.wait_for("new")


def incompatible_call(site):
    site.worker()
    site.send(kwargs={"added": 1})
    yield
    site.run("task discard work --yes")


def _paused(site, kind, name):
    site.worker()
    site.send()
    site.wait_drained()
    site.run(f"{kind} pause {name}")
    site.send()
    site.skip(MINUTE)
    yield
    site.run(f"{kind} resume {name}")
    site.wait_for("done", 2)


def paused_task(site):
    return _paused(site, "task", "work")


def paused_queue(site):
    return _paused(site, "queue", "celery")


def missing_binding(site):
    site.worker()
    queue = Queue("orders", Exchange("shop", "topic"), "orders")
    site.send(queue=queue, exchange="shop", routing_key="refunds")
    yield
    site.client().bind_queue("celery", "shop", "refunds")
    site.run("queue redrive celery.unroutable --yes")
    site.wait_for("done")


def parked_message(site):
    """With more nodes than replicas, the queue is on a shard that the first node does not have."""
    client, arguments = site.client(), {"x-dead-letter-exchange": "none", "x-message-ttl": 1}
    hosted = {each.shard for each in site.status("n1").shards}
    for queue in map("mail{}".format, range(50)):
        client.declare_queue(queue, arguments=arguments)
        if site.queue(queue).shard not in hosted:
            break
    else:
        raise AssertionError("the first node has every shard")
    client.publish(b"", routing_key=queue)
    yield
    assert "1 dead letter" in site.run("status")
    site.run(f"queue purge {queue} --state parked --yes")


def hung_lock_holder(site):
    def take_turn(client):
        with client.lock("stock", ttl=WAIT_S, wait=2 * WAIT_S):
            pass

    site.skip(RECENT)  # the check compares with the number of waiters five minutes ago
    pool = site.stack.enter_context(ThreadPoolExecutor(WAITERS))
    clients = [site.client() for _ in range(WAITERS)]
    wait_for_heartbeats(site, 4)  # until the node has recorded those minutes without waiters
    held = site.client().lock("stock", ttl=WAIT_S)
    held.acquire()
    turns = pool.map(take_turn, clients)
    yield
    site.run("lock break stock --yes")
    list(turns)


def stalled_cache_readers(site):
    link, url = _proxy(site)
    prices = site.client().cache("prices")
    readers = [site.client(url).cache("prices") for _ in range(LAPSES)]

    def delay_write():
        for reader in readers:
            reader.get("tea")
        link.stall()
        prices.put("tea", 2)
        link.restore()
        return site.nodes[0].metric("raftmq_cache_lapses_total") >= LAPSES

    prices.put("tea", 1)
    eventually(delay_write, WAIT_S, "delayed writes")
    yield
    site.skip(RECENT)
