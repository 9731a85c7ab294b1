"""Applications for the tests of `celery raftmq check`."""

from celery import Celery

RAFTMQ, REDIS, AMQP = "raftmq://127.0.0.1:1//", "redis://127.0.0.1:1/0", "amqp://127.0.0.1:1//"
BROKER, BACKEND = "broker_transport_options", "result_backend_transport_options"


def make_app(url=RAFTMQ, **settings):
    app = Celery(set_as_current=False)
    app.conf.update({"broker_url": url, "result_backend": RAFTMQ, **settings})
    return without_shared_tasks(app)


def without_shared_tasks(app):
    app.finalized = True  # otherwise, the application gets the tasks of other tests
    return app
