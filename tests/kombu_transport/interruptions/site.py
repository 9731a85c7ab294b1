"""A cluster that clients reach through proxies, with its workers and producers."""

from collections import Counter
from contextlib import ExitStack

from celery import Celery

from broker.client import Client
from broker.protocol import EndSession
from tests.kombu_transport.interruptions.app import FOLDER
from tests.support.celery_worker import Worker, lines_of
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import Cluster, eventually
from tests.support.link import PROXY_HOST, Link

WAIT_S = 60


class Site(ExitStack):
    """Nodes advertise their proxies, so that a client cannot bypass them by failing over."""

    def __init__(self, folder):
        super().__init__()
        self.folder, self.results = folder, ""

    def start(self, nodes=1, *, tls=False, shards=4, settings=None):
        settings = {"RAFTMQ_ADVERTISE_HOST": PROXY_HOST, **(settings or {})}
        self._form = "raftmq://{}//"
        if tls:
            trust = Authority(self.folder / "ca").issue("nodes", "127.0.0.1", PROXY_HOST)
            settings |= secured_by(trust)
            self._form = f"raftmqs://admin:{PASSWORD}@{{}}//?ca={trust.ca}"
        self.cluster = self.enter_context(
            Cluster(self.folder, nodes, shards=shards, settings=settings)
        )
        self.links = [
            self.enter_context(Link(n.address, PROXY_HOST, n.port)) for n in self.cluster.nodes
        ]
        self.cluster.wait_ready()
        self.client = self.enter_context(Client(self.url(), reopens=True, connect_timeout=WAIT_S))
        return self

    def url(self, *, proxied=False):
        places = self.links if proxied else self.cluster.nodes
        return self._form.format(",".join(each.address for each in places))

    def producer(self, *, proxied=False, **settings):
        url = self.url(proxied=proxied)
        app = Celery(broker=url, backend=self.results or url, set_as_current=False)
        app.conf.update(settings)
        self.callback(app.pool.force_close_all)
        return app

    def worker(self, name="w1", *, proxied=False, options=None, settings=None, **how):
        url, logs = self.url(proxied=proxied), self.folder / ("proxied" if proxied else "direct")
        logs.mkdir(exist_ok=True)
        worker = Worker(
            url,
            logs,
            name=name,
            application="tests.kombu_transport.interruptions.app",
            configuration={
                "result_backend": self.results or url,
                "broker_transport_options": options or {},
                "result_backend_transport_options": options or {},
                **(settings or {}),
            },
            environment={FOLDER: str(self.folder)},
            **how,
        )
        self.enter_context(worker).wait_ready()
        self.callback(worker.kill)
        return worker

    def stall(self, **directions):
        for link in self.links:
            link.stall(**directions)

    def cut(self):
        for link in self.links:
            link.cut()

    def restore(self):
        for link in self.links:
            link.restore()

    def release(self, gate):
        (self.folder / gate).touch()

    def runs(self):
        return Counter(name for (name,) in lines_of(self.folder / "runs"))

    def wait_for(self, *names):
        eventually(lambda: set(names) <= self.runs().keys(), WAIT_S, f"{names} to run")

    def wait_marked(self, count):
        """Wait for `count` start marks. A marked task may not have started; see `wait_for`."""

        def marked():
            return sum(
                each.running for each in self.client.browse("celery", "checked_out").messages
            )

        eventually(lambda: marked() == count, WAIT_S, "the start marks")

    def wait_drained(self):
        def is_empty():
            queue = self.cluster.queue("celery")
            return not (queue.ready or queue.checked_out or queue.scheduled or queue.unfinalized)

        eventually(is_empty, WAIT_S, "an empty queue")

    def end_session(self, session):
        self.client.call(lambda seq: EndSession(seq, session), None)

    def sessions(self, worker):
        found = self.client.inspect("sessions")
        return [each for each in found if each["info"].get("worker") == f"{worker.name}@test"]


def call(app, task, *args):
    return app.signature(task, args, immutable=True)


def order(app, task, name, *args):
    """Return a chain that records `after-NAME` if it continues, and `undo-NAME` if it fails."""
    first = call(app, task, name, *args).on_error(call(app, "early", f"undo-{name}"))
    return first | app.signature("after")
