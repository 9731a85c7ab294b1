"""The HTTP application of an in-process node, and its routes and schemas."""

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace

import msgspec
from aiohttp import TCPConnector, web
from aiohttp.test_utils import TestClient, TestServer

from broker.config import Config
from broker.http import node_handlers
from broker.http.app import application
from broker.http.client_pool import ClientPool
from broker.http.openapi import document
from broker.http.overview import ClusterHandlers
from broker.http.responses import response
from broker.http.routes import routes
from broker.security.credentials import Secret
from broker.server.web_users import WebUsers
from docgen.reference.pages import endpoints
from tests.broker.auth_cluster import KEY, AuthCluster
from tests.broker.http.fake_engine import View

FILLED = {
    "app": "shop",
    "shard": "1",
    "vhost": "shop",
    "name": "pay",
    "id": "1",
    "cache": "prices",
    "key": "tea",
}
TABLE = routes(node_handlers.NodeHandlers(View()), ClusterHandlers(View()))
DOCUMENT = msgspec.json.decode(msgspec.json.encode(document(endpoints())))
SCHEMAS = DOCUMENT["components"]["schemas"]
OPERATIONS = {
    f"{method.upper()} {path}": operation
    for path, operations in DOCUMENT["paths"].items()
    for method, operation in operations.items()
}


def basic(user: str, password: str) -> dict[str, str]:
    return {"Authorization": f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}"}


ADMIN, SHOP = basic("admin", "of the admin"), basic("shop", "of the shop")


class FakeClients(ClientPool):
    """A fake client pool that responds with the virtual host and user of each request."""

    async def run_in_thread(self, vhost, look, asker=None) -> web.Response:
        return response({"vhost": vhost, "user": asker.user})

    run_on_loop = run_in_thread


class Site:
    """The HTTP application of one node in a test cluster."""

    def __init__(
        self, party: AuthCluster, node: str = "n1", secret: str = "s" * 16, on: bool = True
    ):
        self.party = party
        exposure = SimpleNamespace(is_on=lambda: on)
        kept = Secret(Config(cluster_secret=secret), "cluster_secret")
        self.users = WebUsers(party.engines[node], exposure, kept, KEY, lambda: None)

    @asynccontextmanager
    async def client(self, address: str) -> AsyncIterator[TestClient]:
        app = application(View(), None, FakeClients(lambda vhost: ""), self.users)
        connector = TCPConnector(local_addr=(address, 0))
        async with TestClient(TestServer(app), connector=connector) as client:
            turning = asyncio.create_task(self._turn())
            yield client
            turning.cancel()

    async def _turn(self) -> None:
        while True:
            self.party.run(1)
            await asyncio.sleep(0.001)

    def run(
        self, test: Callable[[TestClient], Awaitable[None]], address: str = "127.0.0.1"
    ) -> None:
        """Run `test` with an HTTP client that connects from the source address `address`."""

        async def with_client() -> None:
            async with self.client(address) as client:
                await test(client)

        asyncio.run(with_client())
