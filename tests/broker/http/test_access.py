"""Tests for HTTP authentication and authorization, with real engines and password hashes."""

import asyncio
import hmac
import re
import time
from base64 import urlsafe_b64encode
from collections.abc import Mapping
from contextlib import suppress
from types import SimpleNamespace

import msgspec
import pytest
from aiohttp import ClientError, web
from aiohttp.test_utils import TestClient, TestServer, make_mocked_request

from broker import protocol as p
from broker.errors import AccessRefused
from broker.http import access, cookies
from broker.http.app import application
from broker.http.auditing import RECORDS
from broker.http.endpoints import Endpoint
from broker.security.credentials import hash_password
from broker.wire.access import Role, SetUser
from tests.broker.auth_cluster import AuthCluster, secured_cluster
from tests.broker.http.fake_engine import CLUSTER, View
from tests.broker.http.site import ADMIN, FILLED, SHOP, TABLE, FakeClients, Site, basic

FIREFOX = {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64; rv:140.0)", "Sec-Fetch-Mode": "cors"}
BODY = {"node": "n4", "address": "192.0.2.4:7651"}


@pytest.fixture(scope="module")
def party() -> AuthCluster:
    return secured_cluster()


def update_user(party: AuthCluster, name: str, **more) -> None:
    """Create or update a user through the admin's session."""
    seq = party.seq = getattr(party, "seq", 1) + 1
    assert party.ask(b"admin", SetUser(seq, name, **more)) == p.Confirmed((seq,))


async def request_status(client: TestClient, route: Endpoint, auth: dict[str, str]) -> int:
    path = re.sub(r"{(\w+)[^}]*}", lambda found: FILLED[found[1]], route.path)
    query = {"vhost": "shop"} if "vhost" in (route.query or ()) else None
    body = BODY if "/cluster/" in path else {}
    if path.startswith(("/tasks", "/history", "/deploys", "/workers", "/warnings")):
        more = {
            "/tasks": {"task": "a"},
            "/tasks/revoke": {"task_ids": ["a"]},
            "/tasks/dismiss": {"task_ids": ["a"]},
            "/tasks/pause": {"name": "a"},
            "/tasks/discard": {"name": "a"},
            "/tasks/resume": {"name": "a"},
            "/deploys": {"name": "v1"},
            "/warnings/mute": {"check": "RaftMQTasksFail", "duration": "1h"},
            "/warnings/unmute": {"check": "RaftMQTasksFail"},
            "/workers/{name}/stop-queue": {"queue": "q"},
            "/workers/{name}/resume-queue": {"queue": "q"},
            "/workers/{name}/resize": {"concurrency": 1},
        }.get(route.path, {})
        body = {"vhost": "shop", **more}
    elif path == "/results/purge":
        body = {"older_than": "1h"}
    sent = {} if route.method == "GET" else {"json": body}
    async with client.request(route.method, path, params=query, headers=auth, **sent) as answer:
        await answer.read()  # Old aiohttp clients hang on a connection with a large unread body.
        return answer.status


@pytest.mark.slow
@pytest.mark.parametrize(
    ("vhost", "role"),
    [
        ("shop", Role.MONITOR),
        ("shop", Role.APP),
        ("shop", Role.OPERATOR),
        ("*", Role.MONITOR),
        ("*", Role.OPERATOR),
        ("*", Role.ADMIN),
        ("other", Role.OPERATOR),
    ],
)
def test_each_role_can_access_only_its_routes(party: AuthCluster, vhost: str, role: Role) -> None:
    name = f"{role.name}-{vhost}"
    update_user(party, name, password=hash_password(b"right"), grants={vhost: role}, new=True)

    async def test(client: TestClient) -> None:
        for route in TABLE:
            if route.path in ("/login", "/logout"):
                continue
            counts = (
                vhost == "*"
                or (vhost == "shop" and not route.is_node_level)
                or not (route.names_vhost or route.is_node_level)
            )
            allowed = not route.role or (counts and role >= route.role)
            status = await request_status(client, route, basic(name, "right"))
            assert (status != 403) == allowed, (route.method, route.path, status)
            assert status != 401

    Site(party).run(test)


def test_forbidden_response_names_user_path_and_required_role(party: AuthCluster) -> None:
    async def test(client: TestClient) -> None:
        for method, path, needed in (
            ("GET", "/status", "monitor role in all virtual hosts (*)"),
            ("DELETE", "/locks/shop/door", "operator role in virtual host 'shop'"),
        ):
            async with client.request(method, path, headers=SHOP) as answer:
                said = (await answer.json())["error"]
            assert answer.status == 403
            assert said.startswith(f"{method} {path} requires the {needed}, but user 'shop' has ")

    Site(party).run(test)


def test_change_request_with_only_cluster_secret_is_rejected_with_login_hint(
    party: AuthCluster,
) -> None:
    """A caller with only the cluster secret is not a user, so it cannot be granted a role."""

    async def test(client: TestClient) -> None:
        cookie = {"Cookie": f"{cookies.COOKIE}={cookies.node_cookie(b's' * 16)}"}
        async with client.get("/status", headers=cookie) as answer:
            assert answer.status == 200
        async with client.post("/cluster/limits", json={"queues_max": 5}, headers=cookie) as answer:
            said = (await answer.json())["error"]
        assert answer.status == 403
        assert said.endswith(". Log in as an admin: set RAFTMQ_USER and RAFTMQ_PASSWORD_FILE")
        assert ":node" not in said

    Site(party).run(test)


def test_request_defaults_to_vhost_that_user_can_access(party: AuthCluster) -> None:
    async def test(client: TestClient) -> None:
        async with client.get("/queues", headers=SHOP) as answer:
            assert await answer.json() == {"vhost": "shop", "user": "shop"}
        async with client.get("/queues", headers=ADMIN) as answer:
            assert await answer.json() == {"vhost": "/", "user": "admin"}

    Site(party).run(test)


def test_audit_log_records_membership_and_limit_changes(party: AuthCluster) -> None:
    party.clear_audit()

    async def test(client: TestClient) -> None:
        for path, wish, auth in (
            ("/cluster/limits", {"queues_max": 5}, ADMIN),
            ("/cluster/remove", {"node": "n2"}, SHOP),
            ("/cluster/remove", {"node": "n2", "address": "h:1"}, ADMIN),
        ):
            async with client.post(path, json=wish, headers=auth):
                pass

    Site(party).run(test)
    records = [(record.user, record.address, record.did, record.what) for record in party.audit]
    assert records == [
        ("admin", "127.0.0.1", "set limits", {"queues_max": 5}),
        ("shop", "127.0.0.1", "remove node", {"node": "n2"}),
        ("admin", "127.0.0.1", "remove node", {"node": "n2", "address": "h:1"}),
    ]
    done, refused, wrong = (record.outcome for record in party.audit)
    assert done == "done"
    assert refused.startswith("refused: 403 POST /cluster/remove requires the admin role")
    assert wrong.startswith("refused: 400 address 'h:1'")


@pytest.mark.slow
def test_every_change_is_audited_with_user_and_address(party: AuthCluster) -> None:
    """Routine application operations are audited only when they are denied."""
    update_user(party, "norole", password=hash_password(b"right"), new=True)
    party.clear_audit()
    told = {}

    async def test(client: TestClient) -> None:
        for route in TABLE:
            for user, auth in (("admin", ADMIN), ("norole", basic("norole", "right"))):
                party.run(2)  # stay below the audit log's per-second limit on rejections
                party.audit.clear()
                if route.role is not None:
                    await request_status(client, route, auth)
                    path = route.method, re.sub(r"{(\w+)[^}]*}", r"{\1}", route.path)
                    records = [(each.user, each.address, each.did) for each in party.audit]
                    told[path, user] = records

    Site(party).run(test, "127.0.0.9")
    changes = {path for path, _ in told if path[0] != "GET"}
    assert changes == set(RECORDS) - {("POST", "/login"), ("POST", "/logout")}
    for (path, user), records in told.items():
        action = RECORDS.get(path)
        is_written = action is not None and (user == "norole" or not action.is_routine)
        expected = [(user, "127.0.0.9", action.did)] if action and is_written else []
        assert records == expected, path


@pytest.mark.parametrize("fault", [asyncio.CancelledError, ConnectionResetError])
def test_aborted_request_is_audited_only_if_it_is_administrative(
    party: AuthCluster, monkeypatch: pytest.MonkeyPatch, fault: type[BaseException]
) -> None:
    """Clients routinely disconnect while they wait for messages, which must not be audited."""

    async def break_off(*_: object) -> None:
        raise fault

    monkeypatch.setattr(FakeClients, "run_on_loop", break_off)
    monkeypatch.setattr(FakeClients, "run_in_thread", break_off)
    party.clear_audit()

    async def test(client: TestClient) -> None:
        for path, body in (("take", {"wait": 9}), ("purge", {"dry_run": True}), ("purge", {})):
            with suppress(ClientError):
                async with client.post(f"/queues/shop/pay/{path}", json=body, headers=ADMIN):
                    pass

    Site(party).run(test)
    assert [(each.did, each.what) for each in party.audit] == [
        ("delete messages", {"vhost": "shop", "queue": "pay"})
    ]


@pytest.mark.slow
def test_anonymous_client_can_access_only_health_and_ready(party: AuthCluster) -> None:
    async def test(client: TestClient) -> None:
        for path, status in (("/health", 200), ("/ready", 200), ("/", 401), ("/nothing", 401)):
            async with client.get(path) as answer:
                assert answer.status == status, path
        for route in TABLE:
            if route.role is not None:
                assert await request_status(client, route, {}) == 401

    Site(party).run(test)


def test_wrong_password_and_unknown_user_get_same_response(party: AuthCluster) -> None:
    async def test(client: TestClient) -> None:
        said = []
        for user in ("shop", "shot"):
            async with client.get("/me", headers=basic(user, "of the ship")) as answer:
                assert answer.status == 401
                assert answer.headers["WWW-Authenticate"].startswith("Basic ")
                said.append((await answer.text()).replace(user, "USER"))
        assert said[0] == said[1]
        before = party.checks
        async with client.get("/me", headers=basic("s" * 300, "of the ship")) as answer:
            assert (answer.status, party.checks) == (401, before), (
                "overlong names are rejected unchecked"
            )
        async with client.get("/me", headers=FIREFOX) as answer:
            assert answer.status == 401
            assert "WWW-Authenticate" not in answer.headers, (
                "the browser would show its login dialog"
            )
        async with client.get("/me", headers={"Authorization": "Bearer abc"}) as answer:
            assert answer.status == 400

    Site(party).run(test)


@pytest.mark.slow
def test_cookie_is_valid_on_all_nodes_until_password_changes(party: AuthCluster) -> None:
    update_user(
        party, "ann", password=hash_password(b"right"), grants={"*": Role.MONITOR}, new=True
    )
    given: list[str] = []

    async def log_in(client: TestClient) -> None:
        sent = {"user": "ann", "password": "right"}
        async with client.post("/login", json=sent, headers=FIREFOX) as answer:
            assert await answer.json() == {
                "user": "ann",
                "roles": {"*": "monitor"},
                "security": True,
            }
            said = answer.headers["Set-Cookie"]
        assert all(word in said for word in ("HttpOnly", "SameSite=Strict", "Max-Age=43200"))
        given.append(said.partition(";")[0])
        async with client.post("/login", json=sent | {"password": "wrong"}) as answer:
            assert (answer.status, "Set-Cookie" in answer.headers) == (401, False)

    def status(site: Site, cookie: str) -> int:
        async def test(client: TestClient) -> None:
            async with client.get("/status", headers={"Cookie": cookie}) as answer:
                seen.append(answer.status)

        seen: list[int] = []
        site.run(test)
        return seen[0]

    Site(party).run(log_in)
    (cookie,) = given
    assert status(Site(party, "n2"), cookie) == 200
    assert status(Site(party, secret="another secret of nodes"), cookie) == 401
    middle = len(cookie) // 2
    forged = cookie[:middle] + ("A" if cookie[middle] != "A" else "B") + cookie[middle + 1 :]
    assert [status(Site(party), each) for each in (forged, "raftmq=", "raftmq=é")] == [401] * 3
    update_user(party, "ann", password=hash_password(b"another"))
    assert status(Site(party, "n2"), cookie) == 401


@pytest.mark.slow
def test_cookie_stays_valid_as_long_as_login_password_does() -> None:
    """Changing a role or adding a second password does not log the user out."""
    party = secured_cluster()
    party.clocks.update(dict.fromkeys(party.engines, int(time.time() * 1000)))
    first, second = hash_password(b"first"), hash_password(b"second")
    update_user(party, "eva", password=first, grants={"*": Role.MONITOR}, new=True)

    async def test(client: TestClient) -> None:
        async def log_in(password: str) -> dict[str, str]:
            sent = {"user": "eva", "password": password}
            async with client.post("/login", json=sent) as answer:
                cookie = answer.headers["Set-Cookie"].partition(";")[0]
            client.session.cookie_jar.clear()
            return {"Cookie": cookie}

        async def roles(cookie: dict[str, str]) -> object:
            async with client.get("/me", headers=cookie) as answer:
                return (await answer.json()).get("roles", answer.status)

        old = await log_in("first")
        update_user(party, "eva", grants={"shop": Role.APP})
        assert await roles(old) == {"*": "monitor", "shop": "app"}
        update_user(party, "eva", password=second, keep_ms=3_600_000)
        late, new = await log_in("first"), await log_in("second")
        assert [await roles(each) != 401 for each in (old, late, new)] == [True] * 3
        update_user(party, "eva", password=second)
        assert [await roles(each) for each in (old, late)] == [401] * 2
        assert await roles(new) != 401

    Site(party).run(test)


def test_cookie_without_password_fingerprint_requires_new_login(party: AuthCluster) -> None:
    update_user(
        party, "old", password=hash_password(b"right"), grants={"*": Role.MONITOR}, new=True
    )
    record, key = party.engines["n1"].user("old"), cookies.derive_key(b"s" * 16)
    ticket = cookies.verify_cookie(
        access._cookie_for(record, record.passwords[0], b"s" * 16), [key]
    )
    before = msgspec.msgpack.encode(msgspec.structs.astuple(ticket)[:4])
    data = hmac.digest(key, before, "sha256") + before
    cookie = {"Cookie": f"raftmq={urlsafe_b64encode(data).decode().rstrip('=')}"}

    async def test(client: TestClient) -> None:
        async with client.get("/me", headers=cookie) as answer:
            assert answer.status == 401

    Site(party).run(test)


def test_cluster_secret_grants_read_access_to_node_status(party: AuthCluster) -> None:
    async def test(client: TestClient) -> None:
        for path, status in (("/status", 200), ("/cluster/members", 200), ("/audit", 403)):
            for secret, expected in ((b"s" * 16, status), (b"t" * 16, 401)):
                cookie = {"Cookie": f"raftmq={cookies.node_cookie(secret)}"}
                async with client.get(path, headers=cookie) as answer:
                    assert answer.status == expected, path

    Site(party).run(test)


def test_valid_cookie_takes_precedence_over_proxy_credentials(party: AuthCluster) -> None:
    """A browser includes its credentials for a reverse proxy in every request to the node."""
    proxy = [basic("person", "of the proxy"), {"Authorization": "Bearer abc"}]

    async def test(client: TestClient) -> None:
        sent = {"user": "shop", "password": "of the shop"}
        async with client.post("/login", json=sent, headers=FIREFOX | proxy[1]) as answer:
            cookie = {"Cookie": answer.headers["Set-Cookie"].partition(";")[0]}
        client.session.cookie_jar.clear()
        before = party.checks
        for header in proxy:
            async with client.get("/me", headers=FIREFOX | header | cookie) as answer:
                assert (answer.status, (await answer.json())["user"]) == (200, "shop")
        assert party.checks == before, "no wrong password is counted"
        async with client.get("/me", headers=FIREFOX | proxy[1]) as answer:
            assert answer.status == 401, "the page asks for a login"
        async with client.get("/me", headers=SHOP | {"Cookie": "raftmq=old"}) as answer:
            assert answer.status == 200

    Site(party).run(test)


def test_dashboard_reveals_node_addresses_only_after_login(
    party: AuthCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = msgspec.structs.replace(CLUSTER.nodes[0], page="inside.example:7652")
    cluster = msgspec.structs.replace(CLUSTER, nodes=[node])
    monkeypatch.setattr(View, "members", lambda view: cluster)

    async def policy(client: TestClient) -> str:
        async with client.get("/", headers={"Accept": "text/html"}) as answer:
            assert (answer.status, answer.content_type) == (200, "text/html")
            return answer.headers["Content-Security-Policy"]

    async def test(client: TestClient) -> None:
        assert "inside.example" not in await policy(client)
        async with client.post("/login", json={"user": "shop", "password": "of the shop"}):
            pass
        assert "connect-src 'self' inside.example:7652;" in await policy(client)

    Site(party).run(test)


def test_json_body_with_byte_order_mark_is_accepted(party: AuthCluster) -> None:
    async def test(client: TestClient) -> None:
        headers = SHOP | {"Content-Type": "application/json"}
        body = b'\xef\xbb\xbf{"body": "tea"}'
        async with client.post("/queues/shop/pay/publish", data=body, headers=headers) as answer:
            assert answer.status == 200

    Site(party).run(test)


def test_deeply_nested_json_is_rejected(party: AuthCluster) -> None:
    deep = '{"a": ' + "[" * 20_000 + "]" * 20_000 + "}"

    async def test(client: TestClient) -> None:
        headers = SHOP | {"Content-Type": "application/json"}
        for method, path, name in (("POST", "/publish", "headers"), ("PUT", "", "arguments")):
            path, body = f"/queues/shop/pay{path}", f'{{"{name}": {deep}}}'
            async with client.request(method, path, data=body, headers=headers) as answer:
                said = await answer.json()
            assert (answer.status, "nested" in said["error"]) == (400, True), said

    Site(party).run(test)


def test_cookie_expires(party: AuthCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(client: TestClient) -> None:
        for seconds, status in ((60, 200), (0, 401)):
            monkeypatch.setattr(access, "COOKIE_S", seconds)
            async with client.post("/login", json={"user": "shop", "password": "of the shop"}) as a:
                cookie = a.headers["Set-Cookie"].partition(";")[0]
            client.session.cookie_jar.clear()
            async with client.get("/me", headers={"Cookie": cookie}) as answer:
                assert answer.status == status

    Site(party).run(test)


def test_lagging_node_catches_up_before_rejecting_cookie(party: AuthCluster) -> None:
    """The cookie was issued by another node just after the user was changed."""
    held: list[bool] = [True]
    party.on_frame = lambda source, target, frame: b"" if target == "n3" and held else frame
    update_user(
        party, "late", password=hash_password(b"right"), grants={"*": Role.MONITOR}, new=True
    )
    record = party.engines["n1"].user("late")
    assert party.engines["n3"].user("late") is None
    cookie = access._cookie_for(record, record.passwords[0], b"s" * 16)
    held.clear()

    async def test(client: TestClient) -> None:
        async with client.get("/me", headers={"Cookie": f"raftmq={cookie}"}) as answer:
            assert (answer.status, (await answer.json())["user"]) == (200, "late")

    Site(party, "n3").run(test)


def request_from(theirs: str, ours: str, auth: Mapping[str, str] = SHOP) -> web.Request:
    places = {"peername": (theirs, 5), "sockname": (ours, 7652)}
    transport = SimpleNamespace(get_extra_info=lambda name, default=None: places.get(name, default))
    return make_mocked_request("GET", "/me", auth, transport=transport)


@pytest.mark.parametrize("auth", [SHOP, {}])
def test_remote_client_must_use_tls(party: AuthCluster, auth: dict[str, str]) -> None:
    entrance = access.HttpAuthenticator(Site(party).users)
    with pytest.raises(AccessRefused, match="https://"):
        asyncio.run(entrance.authenticate(request_from("192.0.2.9", "192.0.2.1", auth)))


@pytest.mark.parametrize("place", ["127.0.0.1", "::1", "192.0.2.1", "::ffff:192.0.2.1"])
def test_local_client_may_use_plain_http(party: AuthCluster, place: str) -> None:
    assert access._safe_origin(request_from(place, place)).is_safe


def test_remote_client_cannot_set_password_over_plain_http() -> None:
    has_password = [r for r in TABLE if r.body and hasattr(r.body.type, "password")]
    assert {r.path for r in has_password if r.body.is_secret} == {"/users", "/users/{name}"}
    # The login route makes this check itself.
    assert [r.path for r in has_password if not r.body.is_secret] == ["/login"]
    access.require_encryption(request_from("127.0.0.1", "127.0.0.1"))
    with pytest.raises(AccessRefused, match="https://"):
        access.require_encryption(request_from("192.0.2.9", "192.0.2.1"))


def test_any_host_name_is_accepted_but_cross_site_request_is_not(party: AuthCluster) -> None:
    async def test(client: TestClient) -> None:
        browser = FIREFOX | {"Host": "mq.example.com", "Accept-Language": "en"}
        async with client.get("/me", headers=SHOP | browser) as answer:
            assert answer.status == 200
        for more, status in (
            ({"Sec-Fetch-Site": "same-origin", "Origin": "https://proxy.example.com"}, 200),
            ({"Sec-Fetch-Site": "same-site"}, 403),
            ({"Origin": "https://mq.example.com"}, 200),
            ({"Origin": "https://evil.example"}, 403),
        ):
            wish = client.post("/queues/shop/pay/purge", json={}, headers=SHOP | browser | more)
            async with wish as answer:
                assert answer.status == status, more

    Site(party).run(test)


def test_anonymous_client_is_admin_when_security_is_off() -> None:
    party = AuthCluster()

    async def test(client: TestClient) -> None:
        everybody = {"user": "", "roles": {"*": "admin"}, "security": False}
        async with client.get("/me") as answer:
            assert await answer.json() == everybody
        async with client.post("/login", json={"user": "a", "password": "b"}) as answer:
            assert await answer.json() == everybody
            assert "Set-Cookie" not in answer.headers
        async with client.get("/me", headers=FIREFOX | {"Host": "evil.example"}) as answer:
            assert answer.status == 421

    Site(party, on=False).run(test)


def test_node_returns_503_until_users_are_loaded() -> None:
    """The node has just restarted, and security was enabled before the restart."""
    party = AuthCluster()
    party.start("n1")
    assert not party.engines["n1"].readiness()[0]

    async def test() -> None:
        app = application(View(), None, None, Site(party).users)
        async with TestClient(TestServer(app)) as client:
            for path, status in (("/health", 200), ("/status", 503)):
                async with client.get(path) as answer:
                    assert answer.status == status

    asyncio.run(test())


def test_readiness_reason_is_hidden_from_anonymous_client(party: AuthCluster) -> None:
    """The reason contains node names and may contain an error message."""
    view = View(state=(False, "shard 0 receives a snapshot from node n2"))

    async def test() -> None:
        app = application(view, users=Site(party).users)
        async with TestClient(TestServer(app)) as client, client.get("/ready") as answer:
            assert (answer.status, await answer.json()) == (503, {"ready": False})
            assert answer.headers["Server"] == "RaftMQ"

    asyncio.run(test())


def test_audit_route_lists_records_newest_first(party: AuthCluster) -> None:
    """Any node returns the records of all nodes."""
    party.clear_audit()
    for role in (Role.MONITOR, Role.APP):
        update_user(party, "shop", grants={"other": role})
    party.run(10)
    party.login(b"far", "admin", b"of the admin", node="n3")
    party.ask(b"far", SetUser(1, "shop", grants={"other": Role.OPERATOR}), node="n3")

    async def test(client: TestClient) -> None:
        async with client.get("/audit", headers=ADMIN) as answer:
            seen = await answer.json()
        told = [(each["node"], each["what"]["grants"]["other"]) for each in seen]
        assert told == [("n3", "operator"), ("n1", "app"), ("n1", "monitor")]

    Site(party, "n2").run(test)
