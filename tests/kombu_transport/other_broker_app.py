"""Uses Celery with the memory broker, and prints everything that an application can observe.

The argument is `absent` to hide RaftMQ's entry points, `installed`, or `beside` to first create a
RaftMQ worker in the same process, which patches Celery's classes.
"""

import importlib.metadata
import json
import sys
from unittest.mock import patch

MODE = sys.argv[1]


def entry_points_of_others(real=importlib.metadata.entry_points, **selection):
    found = real(**selection)
    return importlib.metadata.EntryPoints(each for each in found if each.dist.name != "raftmq")


if MODE == "absent":
    importlib.metadata.entry_points = entry_points_of_others

from celery import Celery, group  # noqa: E402
from celery.app.task import Context  # noqa: E402
from celery.worker.consumer import Consumer, Tasks  # noqa: E402
from kombu.exceptions import OperationalError  # noqa: E402
from kombu.transport.memory import Channel  # noqa: E402

if MODE == "beside":
    Celery(broker="raftmq://127.0.0.1:1//").WorkController(pool="solo", hostname="r@test")

app = Celery("shop", broker="memory://", backend="cache+memory://")
app.conf.update(result_extended=True, task_publish_retry_policy={"max_retries": 0})
errbacks = []


class OwnTasks(Tasks):
    pass


class OwnConsumer(Consumer):
    class Blueprint(Consumer.Blueprint):
        default_steps = ("celery.worker.consumer.connection:Connection", OwnTasks)


@app.task(name="pay", bind=True, acks_late=True)
def pay(self, password):
    pass


@app.task(name="undo")
def undo(request, error, traceback):
    errbacks.append(request.id)


def error_of(function, *args, **options):
    try:
        function(*args, **options)
    except Exception as error:  # noqa: BLE001
        return [type(error).__name__, getattr(error, "requeue", None)]
    return None


def messages():
    calls = (pay.s(password=n).set(task_id=n, group_id="g") for n in "ab")
    group(calls).apply_async(task_id="g")
    with app.connection_for_read() as connection:
        sent = [connection.default_channel.basic_get("celery") for _ in "ab"]
    return [[each.decode(), {**each.headers, "origin": None}] for each in sent]


def steps():
    worker = app.WorkController(pool="solo", hostname="w@test", consumer_cls=OwnConsumer)
    every = (*worker.steps, *worker.consumer.steps)
    return sorted(step.name for step in every if not step.name.startswith("kombu_transport"))


def outage():
    pay.push_request(id="1", called_directly=False, args=("x",), kwargs={})
    with patch.object(Channel, "basic_publish", side_effect=OperationalError("away")) as publish:
        return [error_of(pay.retry), error_of(pay.replace, pay.s("x")), publish.call_count]


def failures():
    request = Context(id="2", errbacks=[undo.s()], args=(), kwargs={})
    for _ in range(2):
        app.backend.mark_as_failure("2", KeyError(), request=request)
    unserializable = Context(id="3", args=(object(),), kwargs={})
    return [errbacks, error_of(app.backend.store_result, "3", 1, "SUCCESS", request=unserializable)]


observed = {each.__name__: each() for each in (messages, steps, outage, failures)}
print(json.dumps({"is_loaded": "kombu_transport" in sys.modules, **observed}))
