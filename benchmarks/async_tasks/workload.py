"""The settings and the task body that all applications share.

As a script, each application publishes `TASKS` tasks.
"""

import os
from functools import cache
from typing import Any

BROKER = os.environ["STEADY_BROKER_URL"]
URL = os.environ["ASYNC_URL"]
QUEUE = os.environ["ASYNC_QUEUE"]
SLOTS = int(os.environ["ASYNC_SLOTS"])
TASKS = int(os.environ["ASYNC_TASKS"])
STORES_RESULTS = os.environ["ASYNC_RESULTS"] == "stored"

if os.environ["ASYNC_CLIENT"] == "httpx":
    import httpx

    _TLS = httpx.create_ssl_context()  # or every client would load the certificates

    def new_client() -> Any:
        limits = httpx.Limits(max_connections=SLOTS, max_keepalive_connections=SLOTS)
        return httpx.AsyncClient(limits=limits, verify=_TLS, timeout=300, trust_env=False)

    async def fetch(client: Any) -> int:
        return len((await client.get(URL)).content)

else:
    import aiohttp

    def new_client() -> Any:
        return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=SLOTS))

    async def fetch(client: Any) -> int:
        async with client.get(URL) as response:
            return len(await response.read())


shared_client = cache(new_client)
