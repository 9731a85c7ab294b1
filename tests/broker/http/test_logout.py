"""Tests that logging out, and changes to a user, end a login on every node."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from itertools import count

import pytest

from broker import protocol as p
from broker.core.metadata.logouts import LOGOUTS_PER_USER_MAX, Logouts
from broker.core.metadata.machine import MetadataMachine
from broker.server import web_users
from broker.wire.access import DeleteUser, LoginEnd, Role, SetUser
from broker.wire.features import Release
from tests.broker.auth_cluster import ADMIN, SHOP, AuthCluster
from tests.broker.http.site import Site
from tests.broker.three_nodes import NODES

pytestmark = pytest.mark.slow

Cookie = dict[str, str]


class Browser:
    """Sends requests with explicit cookies to the nodes of a secured cluster."""

    def __init__(self, older: dict[str, int] | None = None) -> None:
        self.party = AuthCluster(admin=ADMIN, is_safe=True, older=older)
        self.sites = {node: Site(self.party, node) for node in NODES}
        self._seqs = count(1)
        assert isinstance(self.party.login(b"admin", "admin", b"of the admin"), p.Welcome)
        self.change(SetUser, password=SHOP, grants={"*": Role.APP}, new=True)

    def change(self, operation: type, **fields) -> None:
        seq = next(self._seqs)
        assert self.party.ask(b"admin", operation(seq, "ann", **fields)) == p.Confirmed((seq,))
        self.party.run(5)

    def restart(self, node: str) -> None:
        self.party.start(node)
        self.sites[node] = Site(self.party, node)

    async def request(self, node: str, method: str, path: str, cookie: Cookie, body=None):
        async with (
            self.sites[node].client("127.0.0.1") as client,
            client.request(method, path, headers=cookie, json=body) as answer,
        ):
            return answer.status, await answer.json(), answer.headers.get("Set-Cookie", "")

    async def log_in(self) -> Cookie:
        sent = {"user": "ann", "password": "of the shop"}
        _, _, cookie = await self.request("n1", "POST", "/login", {}, sent)
        return {"Cookie": cookie.partition(";")[0]}

    async def log_out(self, node: str, cookie: Cookie) -> tuple[int, dict]:
        status, body, new = await self.request(node, "POST", "/logout", cookie, {})
        assert "Max-Age=0" in new
        self.party.run(5)
        return status, body

    async def statuses(self, cookie: Cookie, nodes=NODES) -> set[int]:
        return {(await self.request(node, "GET", "/me", cookie))[0] for node in nodes}

    def cut_off(self, node: str) -> None:
        self.party.on_frame = lambda source, target, frame: (
            b"" if node in (source, target) else frame
        )

    def reconnect(self) -> None:
        self.party.on_frame = lambda source, target, frame: frame
        self.party.run(100)


def in_browser(test: Callable[[Browser], Awaitable[None]], older=None) -> None:
    asyncio.run(test(Browser(older)))


@pytest.mark.parametrize("node", NODES)
def test_logout_ends_only_that_login_on_every_node(node: str) -> None:
    async def test(browser: Browser) -> None:
        ended, other = await browser.log_in(), await browser.log_in()
        assert await browser.statuses(ended) == {200}
        assert await browser.log_out(node, ended) == (200, {"done": True})
        assert await browser.statuses(ended) == {401}
        assert await browser.statuses(other) == {200}
        assert await browser.log_out(node, ended) == (200, {"done": True})

    in_browser(test)


def test_logout_survives_restarts_and_checkpoints() -> None:
    async def test(browser: Browser) -> None:
        ended, other = await browser.log_in(), await browser.log_in()
        await browser.log_out("n1", ended)
        for node in NODES:
            browser.restart(node)
        browser.party.run(100)
        for engine in browser.party.engines.values():
            machine = engine.shards[0].machine
            checkpoint = machine.snapshot()
            machine[MetadataMachine].access.logouts.load([])
            machine.restore(checkpoint)
        assert await browser.statuses(ended) == {401}
        assert await browser.statuses(other) == {200}

    in_browser(test)


def test_node_that_missed_a_logout_does_not_accept_the_cookie_after_its_start(monkeypatch) -> None:
    monkeypatch.setattr(web_users, "CATCH_UP_S", 0.1)

    async def test(browser: Browser) -> None:
        ended, other = await browser.log_in(), await browser.log_in()
        browser.cut_off("n3")
        browser.party.run(100)
        assert await browser.log_out("n2", ended) == (200, {"done": True})
        browser.restart("n3")
        browser.party.run(5)
        assert 200 not in await browser.statuses(ended, ["n3"])
        browser.reconnect()
        assert await browser.statuses(ended) == {401}
        assert await browser.statuses(other) == {200}

    in_browser(test)


def test_logout_without_majority_is_reported_and_completed_later(monkeypatch) -> None:
    monkeypatch.setattr(web_users, "LOGOUT_TIMEOUT_S", 0.1)

    async def test(browser: Browser) -> None:
        ended, other = await browser.log_in(), await browser.log_in()
        assert await browser.statuses(ended) == {200}
        browser.cut_off("n1")
        assert (await browser.log_out("n1", ended))[0] == 503
        assert await browser.statuses(ended, ["n1"]) == {401}
        assert await browser.statuses(other) == {200}
        browser.reconnect()
        deadline = time.monotonic() + 60
        while await browser.statuses(ended) != {401}:
            assert time.monotonic() < deadline

    in_browser(test)


def test_logout_before_finalized_upgrade_ends_the_login_permanently() -> None:
    async def test(browser: Browser) -> None:
        party, ended = browser.party, await browser.log_in()
        status, body = await browser.log_out("n2", ended)
        assert (status, set(body)) == (200, {"done", "note"})
        assert await browser.statuses(ended) == {401}
        assert not party.engines["n1"].shards[0].machine[MetadataMachine].access.logouts.state()
        later = await browser.log_in()
        party.older.clear()
        party.run_until(browser.sites["n1"].users.stores_login_ids)
        assert await browser.statuses(ended) == {401}
        assert await browser.statuses(later) == {200}
        assert await browser.log_out("n1", later) == (200, {"done": True})
        assert await browser.statuses(later) == {401}

    in_browser(test, {"n3": Release.V0_5})


def test_login_follows_lowered_role_and_ends_with_its_user() -> None:
    async def test(browser: Browser) -> None:
        cookie, path = await browser.log_in(), "/history"
        assert (await browser.request("n2", "GET", path, cookie))[0] == 200
        browser.change(SetUser, grants={"*": Role.MONITOR})
        assert (await browser.request("n2", "GET", path, cookie))[0] == 403
        browser.change(DeleteUser)
        assert await browser.statuses(cookie) == {401}
        assert await browser.log_out("n1", cookie) == (200, {"done": True})

    in_browser(test)


def test_stored_logouts_are_bounded_and_none_is_forgotten() -> None:
    logouts = Logouts()
    ended = [LoginEnd("ann", 1000 + at, b"%d" % at) for at in range(10 * LOGOUTS_PER_USER_MAX)]
    for each in ended[:LOGOUTS_PER_USER_MAX]:
        logouts.add(each)
    assert LoginEnd("ann", 1000, b"other") not in logouts
    for each in ended:
        logouts.add(each)
    assert [len(each.logins) for each in logouts.state()] == [LOGOUTS_PER_USER_MAX]
    assert all(each in logouts for each in ended)
    assert LoginEnd("ann", ended[-LOGOUTS_PER_USER_MAX].ends_s, b"other") not in logouts
    assert LoginEnd("bob", 1000, b"0") not in logouts
