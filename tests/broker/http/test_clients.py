"""Tests for the client pool behind the HTTP API: concurrency, backlog and eviction."""

import asyncio
import json
import threading

from broker.client import Client
from broker.http.client_pool import CLIENTS_MAX, CONCURRENT_MAX, WAITING_MAX, ClientPool


def test_requests_beyond_backlog_get_503_and_others_succeed() -> None:
    free = threading.Event()
    running: list[int] = []

    def handler(client: Client) -> object:
        running.append(1)
        most.append(len(running))
        free.wait(10)
        running.pop()
        return {"seen": True}

    async def all_at_once() -> list[int]:
        clients = ClientPool(lambda vhost: f"raftmq://127.0.0.1:1/{vhost}")
        tasks = [
            asyncio.ensure_future(clients.run_in_thread("/", handler))
            for _ in range(CONCURRENT_MAX + WAITING_MAX)
        ]
        await asyncio.sleep(0)
        late = await clients.run_in_thread("/", handler)
        assert late.status == 503
        assert isinstance(late.body, bytes)
        assert "try again" in json.loads(late.body)["error"]
        free.set()
        answers = await asyncio.gather(*tasks)
        again = await clients.run_in_thread("/", handler)
        assert len(clients.vhosts()) == 1
        return [answer.status for answer in (*answers, again)]

    most: list[int] = []
    assert asyncio.run(all_at_once()) == [200] * (CONCURRENT_MAX + WAITING_MAX + 1)
    assert max(most) <= CONCURRENT_MAX


def test_client_pool_evicts_oldest_client_when_full() -> None:
    async def many() -> list[str]:
        clients = ClientPool(lambda vhost: f"raftmq://127.0.0.1:1/{vhost}")
        for number in range(CLIENTS_MAX + 2):
            await clients.run_in_thread(f"vhost {number}", lambda client: client.address.vhost)
        return clients.vhosts()

    assert asyncio.run(many()) == [f"vhost {number}" for number in range(2, CLIENTS_MAX + 2)]


def test_client_with_pending_request_is_not_evicted() -> None:
    async def many() -> list[str]:
        clients = ClientPool(lambda vhost: f"raftmq://127.0.0.1:1/{vhost}")
        ends = asyncio.Event()

        async def wait(client: Client) -> object:
            return await ends.wait()

        waiting = asyncio.create_task(clients.run_on_loop("waits", wait))
        await asyncio.sleep(0)
        for number in range(CLIENTS_MAX + 2):
            await clients.run_in_thread(f"vhost {number}", lambda client: client.address.vhost)
        vhosts = clients.vhosts()
        ends.set()
        await waiting
        return vhosts

    assert "waits" in asyncio.run(many())
