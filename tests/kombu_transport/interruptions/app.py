"""Tasks that record their starts in a file, and run for a time or until they are released."""

import fcntl
import json
import os
import signal
import sys
import time
from contextlib import nullcontext
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import psutil
from billiard import current_process
from billiard.pool import SIG_SOFT_TIMEOUT
from celery import Celery, chain, chord, current_task, group, signals
from celery.exceptions import Ignore, Reject
from celery.worker import state as worker_state
from celery.worker.request import Request

from kombu_transport import singleton, unique
from kombu_transport.message import HAS_RETURNED
from kombu_transport.publishing.sending import SENDING
from tests.support.celery_app import CONFIGURATION, URL, append

FOLDER = "RAFTMQ_TEST_FOLDER"
LARGE_BYTES = 100_000
CONTESTED = ContextVar("contested", default=None)

SETTINGS = json.loads(os.environ.get(CONFIGURATION, "{}"))
if database := SETTINGS.pop("database", None):
    import django

    INSTALLED_APPS, DATABASES, USE_TZ = ["django_celery_results"], {"default": database}, True
    if SETTINGS.pop("has_replica", False):  # which never catches up
        DATABASES["replica"] = {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": f"{os.environ[FOLDER]}/replica",
        }
        DATABASE_ROUTERS = [SimpleNamespace(db_for_read=lambda *_, **__: "replica")]
    os.environ["DJANGO_SETTINGS_MODULE"] = __name__
    django.setup()

app = Celery("interruptions", broker=os.environ.get(URL), set_as_current=FOLDER in os.environ)
app.conf.update(SETTINGS)


def run(name, gate=""):
    folder = Path(os.environ[FOLDER])
    append(str(folder / "runs"), name)
    if isinstance(gate, float):
        time.sleep(gate)
        return name
    while gate and not (folder / gate).exists():
        time.sleep(0.05)
    return name


app.task(name="early", shared=False)(run)
app.task(name="late", shared=False, acks_late=True)(run)
singleton(app.task, key="name", ttl=2, shared=False)(run)
SINGLETON = f"{__name__}.run"


@unique(partial(app.task, name="unique"), shared=False)
def merged(name, gate=""):
    return run(name, gate)


@app.task(name="after", shared=False)
def after(value):
    return run(f"after-{value}")


@app.task(name="then", shared=False, bind=True)
def then(self, name, gate, action):
    run(name, gate)
    if action == "retry" and not self.request.retries:
        raise self.retry(countdown=1)
    if action == "retry in full queue":
        raise self.retry(countdown=0, queue="full")
    if action == "replace":
        return self.replace(app.signature("early", (f"{name}-replacement",)))
    if action == "replace with group":
        return self.replace(group(app.signature("early", (each,)) for each in "ab"))
    if action == "send":
        app.send_task("early", (f"{name}-child",))
    if action == "fork" and not os.fork():
        run("forked", "never")
    if action == "fork":
        run("parent", "never")
    if action == "stop":
        self.request.chain = None
    if action == "retry-and-fail" and not self.request.retries:
        self.retry(throw=False, countdown=600)
        raise ConnectionError(name)
    if action == "raise":
        raise ValueError(name)
    return name


class RetriesBeforeStart(app.Task):
    def before_start(self, task_id, args, kwargs):
        run(args[0])
        raise self.retry(countdown=0, queue="full")


@app.task(name="retrying hook", shared=False, base=RetriesBeforeStart)
def never_starts(*_): ...


@app.task(name="contested", shared=False, bind=True, acks_late=True)
def contested(self, name, original, redelivery):
    """End each delivery in its own way, once the gate of that name opens. A retry fails."""
    if self.request.retries:
        raise ValueError(run(f"retry-{name}"))
    gate = "redelivery" if self.request.delivery_info["redelivered"] else "original"
    CONTESTED.set(name)
    run(f"{gate}-{name}", gate)
    self.update_state(state="PROGRESS")
    match redelivery if gate == "redelivery" else original:
        case "ignore":
            raise Ignore()
        case "raise":
            raise ValueError(name)
        case "retry":
            raise self.retry(countdown=0)
        case "replace":
            return self.replace(app.signature("early", (name,)))
    return name


@app.task(name="custom retry state", shared=False, bind=True)
def custom_retry_state(self, name):
    self.update_state(state="RETRY", meta={"attempt": 1})
    self.update_state(state="PROGRESS")
    return f"{name}-{self.backend.get_state(self.request.id)}"


@app.task(name="send chord", shared=False)
def send_chord(steps, has_errback, body=None):
    """Create Django's tables and send a chord, which keeps Django out of the test's process."""
    from django.core.management import call_command

    call_command("migrate", verbosity=0)
    last = app.signature("late", ("last", "last"), queue="last")
    body = app.signature(body) if body else undo.si("body")
    if has_errback:
        body.on_error(undo.si("chord"))
    chord([chain(*map(app.signature, steps)), last])(body)


@app.task(name="send plain chord", shared=False)
def send_plain_chord(is_atomic, **options):
    """Send a chord of two parts. A transaction ends only after both have run."""
    from django.core.management import call_command
    from django.db import transaction

    for alias in DATABASES:
        call_command("migrate", database=alias, verbosity=0)
    with transaction.atomic() if is_atomic else nullcontext():
        chord(app.signature("early", (name,), **options) for name in "ab")(app.signature("after"))
        run("sent", "commit")


@app.task(name="retry-and-fail", shared=False, bind=True, acks_late=True, track_started=True)
def retry_and_fail(self):
    if self.request.retries:
        raise ValueError(run("retry"))
    self.update_state(state="PROGRESS", meta=run("x"))
    raise self.retry(countdown=0, queue="celery")


def note_end():
    """Record a `contested` run's end. A `task_postrun` receiver would make results synchronous."""
    if name := CONTESTED.get():
        CONTESTED.set(None)
        append(str(Path(os.environ[FOLDER]) / "ends"), name)


@app.task(name="charge", shared=False, acks_late=True, reject_on_worker_lost=True)
def charge(name, *outcomes):
    """End each run in the next of the given ways."""
    run(name)
    lines = (Path(os.environ[FOLDER]) / "runs").read_text().split()
    match outcomes[lines.count(name) - 1]:
        case "raise":
            raise ValueError(name)
        case "raise at gate":
            current_task.request.gate = "go"
            raise ValueError(name)
        case "reject":
            raise Reject(name, requeue=False)
        case "requeue":
            raise Reject(name, requeue=True)
        case "retry":
            raise current_task.retry(countdown=0)
        case "replace":
            linked = app.signature("early", ("linked",), immutable=True)
            return current_task.replace(app.signature("early", (f"{name}2",)).set(link=[linked]))
        case "fan out":
            tags = {"red", "green", "blue", "white"}
            parts = group(
                app.signature("early", ("a",)), app.signature("size", (dict.fromkeys(tags),))
            )
            parts.stamp(**dict.fromkeys(tags, 1))
            return current_task.replace(parts)
        case "hang":
            run("hanging", "never")
        case "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        case "report and crash":
            app.backend.mark_as_done(current_task.request.id, "early", current_task.request)
            app.backend.get_state(current_task.request.id)  # waits for the write
            os.kill(os.getpid(), signal.SIGKILL)
        case "store and crash":
            request = current_task.request
            setattr(request, HAS_RETURNED, True)
            app.backend.store_result(request.id, name, "SUCCESS", request=request)
            app.backend.get_state(request.id)  # waits for the write
            os.kill(os.getpid(), signal.SIGKILL)
        case "large":
            return "x" * LARGE_BYTES
    return name


class Gated(app.Task):
    """Can wait between Celery's handling of an outcome and its report to the main process."""

    def after_return(self, *_):
        if gate := self.request.get("gate"):
            run("ended", gate)


class Guarded(app.Task):
    def before_start(self, task_id, args, kwargs):
        if self.request.delivery_info["redelivered"]:
            if args[1] == "return":
                raise ValueError("already charged")
        elif args[1] == "refuse":
            raise ValueError(run(args[0]))


class RequeuesOnce(app.Task):
    """The handler that the task is named after requeues its first run."""

    def requeue(self, handler):
        if self.request.args[0] == handler and not self.request.delivery_info["redelivered"]:
            raise Reject("the commit has failed", requeue=True)

    def on_success(self, *_):
        self.requeue("on_success")

    def on_failure(self, *_):
        self.requeue("on_failure")

    def after_return(self, *_):
        self.requeue("after_return")


class Requeuing(Request):
    """Handles failures without Celery's or RaftMQ's code."""

    def on_failure(self, *args, **options):
        worker_state.task_ready(self)
        self.reject(requeue=True)


class SlowToSend(app.Task):
    """Reaches its sender's soft time limit while it is sent."""

    def apply_async(self, *args, **options):
        signal.raise_signal(SIG_SOFT_TIMEOUT)
        result = super().apply_async(*args, **options)
        signal.raise_signal(SIG_SOFT_TIMEOUT)
        return result


class CalledLikeFlask(app.Task):
    def __call__(self, *args, **kwargs):
        return self.run(*args, **kwargs)


@app.task(name="slow to store", shared=False, acks_late=True)
def slow_to_store(name):
    def store_slowly(*args, store=app.backend.store_result, **options):
        del app.backend.store_result
        store(*args, **options)
        signal.raise_signal(SIG_SOFT_TIMEOUT)

    app.backend.store_result = store_slowly
    return run(name)


@app.task(name="slow", shared=False, base=SlowToSend)
def slow(_):
    return run("slow")


@app.task(name="slow errback", shared=False, base=CalledLikeFlask)
def slow_errback(request, error, traceback):
    run("slow-errback")
    signal.raise_signal(SIG_SOFT_TIMEOUT)
    run("not-interrupted")


class Resuming(Request):
    """Lets the suspended pool processes run until they die, while Celery handles this failure."""

    def on_failure(self, *args, **options):
        for process in psutil.Process().children():
            if process.status() == psutil.STATUS_STOPPED:
                process.resume()
                while process.status() != psutil.STATUS_ZOMBIE:
                    time.sleep(0.01)
        return super().on_failure(*args, **options)


@app.task(name="resuming", shared=False, Request=Resuming)
def resuming():
    (Path(os.environ[FOLDER]) / "pid").write_text(str(os.getpid()))
    run("resuming", "never")


@app.task(name="fatal", shared=False)
def fatal(name):
    run(name)
    os.kill(os.getpid(), signal.SIGKILL)


for name, options in {
    "guarded charge": {"base": Guarded, "reject_on_worker_lost": True},
    "requeuing charge": {"Request": Requeuing},
    "handled charge": {"base": RequeuesOnce, "reject_on_worker_lost": True},
    "early handled charge": {"base": RequeuesOnce, "acks_late": False},
    "charge or drop": {"acks_on_failure_or_timeout": False},
    "gated charge": {"base": Gated, "acks_on_failure_or_timeout": False},
    "early charge": {"acks_late": False},
}.items():
    app.task(name=name, shared=False, **{"acks_late": True, **options})(charge.run)


@app.task(name="undo", shared=False)
def undo(name):
    """An errback that is sent as a task, because it has only one parameter."""
    return run(f"undo-{name}")


@app.task(name="locking undo", shared=False)
def locking_undo(request, error, traceback):
    """An errback that Celery calls directly, and that can hang while it holds a lock."""
    with open(Path(os.environ[FOLDER]) / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        hang_once("locking undo")
        run("undone")


@app.task(name="size", shared=False)
def size(value):
    return run(f"size-{len(value)}")


def no_scope():
    return None


def refuse_first_scope(scope):
    if not (Path(os.environ[FOLDER]) / "runs").exists():
        raise LookupError(run("x"))
    return nullcontext()


def note_sending(sender, **_):
    (Path(os.environ[FOLDER]) / f"sending-{sender}").touch()


def hang_once(sender, **_):
    if (order := Path(os.environ[FOLDER]) / f"hang-before-{sender}").exists():
        order.unlink()
        run("hanging", "never")


def interrupt_count(execute, sql, *args):
    """Hang or crash around the query that counts a part, if the test asks for it."""
    if not (sql.startswith("UPDATE") and "chordcounter" in sql):
        return execute(sql, *args)
    hang_once("ChordCounter")
    crash_at("before")("ChordCounter")
    result = execute(sql, *args)
    crash_at("after")("ChordCounter")
    return result


def watch_queries(connection, **_):
    connection.execute_wrappers[:] = [interrupt_count]


def crashing_after_failure(store_result):
    def store(task_id, result, state, *args, **options):
        stored = store_result(task_id, result, state, *args, **options)
        if state == "FAILURE":
            getattr(app.backend, "settle", list)()
            crash_at("after")("FAILURE")
        return stored

    return store


def watch_failures(**_):
    if (Path(os.environ[FOLDER]) / "watch-failures").exists():
        app.backend.store_result = crashing_after_failure(app.backend.store_result)


def crash_at(moment):
    """Return a handler that kills the worker or its pool process, once, if the test asks for it."""

    def crash(sender, **_):
        order = Path(os.environ[FOLDER]) / f"crash-{moment}"
        if order.exists() and sender == order.read_text().split()[0]:
            victim = order.read_text().split()[1]
            order.unlink()
            if victim == "exit":
                sys.exit(3)
            os.kill(0 if victim == "worker" else os.getpid(), signal.SIGKILL)

    return crash


def crash_after_publish(sender, **_):
    """For the member of a group, the signal precedes the publish."""

    def send_and_crash(*args, **options):
        (pending := type(call).send(call, *args, **options)).wait()
        crash_at("after")(sender)
        return pending

    if not (Path(os.environ[FOLDER]) / "crash-after").exists():
        return
    if (call := SENDING.get().call) and getattr(call, "held", None):
        call.send = send_and_crash
    else:
        crash_at("after")(sender)


if FOLDER in os.environ:  # in the test's process, a receiver would affect other tests
    app.loader.on_process_cleanup = note_end
    signals.before_task_publish.connect(hang_once, weak=False)
    signals.before_task_publish.connect(crash_at("before"), weak=False)
    signals.after_task_publish.connect(crash_after_publish)
    signals.worker_process_init.connect(watch_failures)
if database:
    from django.db.backends.signals import connection_created

    connection_created.connect(watch_queries)
    signals.before_task_publish.connect(note_sending)


@app.task(name="keep counter locked", shared=False)
def keep_counter_locked():
    """Leave the lock as a pool process does if it is killed while it exits."""
    current_process()._target.on_ready_counter.get_lock().acquire()
