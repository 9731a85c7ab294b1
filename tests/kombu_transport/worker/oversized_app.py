"""A Celery app whose tasks produce messages, results and errors of a given size."""

from kombu import Queue

from raftmq import safe_defaults, singleton
from tests.support.results_app import app, die

safe_defaults(app)
app.conf.broker_transport_options["crash_limit"] = 1


@app.task(name="produce")
def produce(size):
    return "x" * size


@app.task(name="produce_early", acks_late=False)
def produce_early(size):
    return "x" * size


@app.task(name="count")
def count(values):
    return len(values)


@app.task(name="fail")
def fail(size, padding=""):
    raise KeyError("x" * size)


@app.task(name="retry", bind=True)
def retry(self, size):
    raise self.retry(args=["x" * size])


@app.task(name="replace", bind=True)
def replace(self, size):
    return self.replace(count.s("x" * size))


@app.task(name="forward", bind=True)
def forward(self, queue, **options):
    return self.replace(count.s("").set(queue=Queue(queue, routing_key=queue, **options)))


@singleton(app.task, name="alone", key=())
def alone(padding):
    pass


@app.task(name="crash")
def crash(padding):
    die()
