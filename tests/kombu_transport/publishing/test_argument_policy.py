"""Tests of the argument policy for Pydantic tasks, `**kwargs` and escaped values."""

import functools
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote_plus

import pytest
from celery import Celery
from celery.utils.saferepr import saferepr

from broker.text.secret_arguments import DEFAULT_SECRET_NAMES
from kombu_transport import turned_off
from kombu_transport.publishing.argument_policy import ArgumentPolicy, resolve_call, task_policy
from kombu_transport.publishing.secret_values import NODES_MAX, VALUES_MAX, mask_values

SECRET = "hunter22-xyz"
POLICY = ArgumentPolicy(DEFAULT_SECRET_NAMES, keep_arguments=None)


@dataclass(slots=True)
class Login:
    password: str


def displayed(*args: Any, policy: ArgumentPolicy = POLICY, **kwargs: Any) -> str:
    headers = {"argsrepr": saferepr(args, 1024), "kwargsrepr": saferepr(kwargs, 1024)}
    policy.redact(headers, args, kwargs)
    return f"{headers['argsrepr']} {headers['kwargsrepr']}"


@pytest.mark.parametrize(
    "argument",
    [
        {"user[password]": SECRET},
        {"auth:token": SECRET},
        {b"password": SECRET},
        Login(SECRET),
        json.dumps({"a": 1, "password": SECRET}),
        json.dumps({"token": "other", "secrets": [SECRET]}, indent=2),
        json.dumps({"password": SECRET}).encode(),
    ],
)
def test_nested_secret_is_masked_in_arguments_and_errors(argument: Any) -> None:
    assert "hunter" not in displayed(f"/reset/{SECRET}", argument)
    assert mask_values(f"bad {SECRET}", POLICY.secrets_in([argument], {})) == "bad ***"


@pytest.mark.parametrize("secret", [SECRET, SECRET * 200], ids=["short", "long"])
def test_truncated_copy_of_secret_is_masked(secret: str) -> None:
    link = "x" * 1010 + secret
    third = ArgumentPolicy(DEFAULT_SECRET_NAMES, True, positions=(2,))
    assert "hunt" in displayed(link) and "hunt" in displayed(a=link)
    assert "hunt" not in displayed(link, token=secret)
    assert "hunt" not in displayed(a=link, b=1, token=secret)
    assert "hunt" not in displayed(link, 1, secret, policy=third)


@pytest.mark.parametrize("keep_arguments", [True, False])
def test_chunk_has_policy_of_its_task(keep_arguments: bool) -> None:
    app = Celery(set_as_current=False)

    @app.task(shared=False, keep_arguments=keep_arguments)
    def log_in(user: str, password: str) -> None: ...

    kwargs = {"task": log_in.s(), "it": [("ann@example.org", SECRET)]}
    policy, args, named = resolve_call(app, app.tasks["celery.starmap"], (), kwargs)
    assert policy.keeps_arguments is keep_arguments
    assert policy.secrets_in(args, named) == {SECRET}
    assert SECRET not in displayed(policy=policy, **kwargs)


def test_search_for_displayed_secrets_is_limited() -> None:
    near, far = ([*[0] * (NODES_MAX + more), {"token": SECRET}] for more in (-10, 0))
    assert SECRET not in displayed(SECRET, near, pwd="")
    assert SECRET in displayed(SECRET, far, pwd="")
    assert POLICY.secrets_in([far], {}) == {SECRET}


def test_undisplayed_items_do_not_exhaust_search() -> None:
    rows = [0] * 2 * NODES_MAX
    assert SECRET not in displayed([[rows]], {"token": SECRET}, SECRET)
    assert SECRET not in displayed(SECRET, rows, a={"token": SECRET})
    assert SECRET not in displayed(SECRET, rows=rows, token=SECRET)


@pytest.mark.parametrize("options", [{}, {"autoretry_for": (OSError,)}])
def test_policy_follows_signature_of_bound_pydantic_task(options: dict[str, Any]) -> None:
    pytest.importorskip("pydantic")

    def login(self: Any, user: str, password: str, **secrets: str) -> None:
        pass

    with Celery(set_as_current=False) as app:
        task = app.task(login, bind=True, pydantic=True, shared=False, lazy=False, **options)
        headers = {"argsrepr": "('ann', 'x')", "kwargsrepr": "{'a': 'y'}"}
        task_policy(task).redact(headers, ("ann", "x"), {"a": "y"})
    assert headers == {"argsrepr": "('ann', '***')", "kwargsrepr": "{'***'}"}


def test_escaped_and_abbreviated_values_are_masked() -> None:
    secret = "pä ss\\/word"
    text = (
        f"{secret!r} {json.dumps(secret)} {quote_plus(secret)} [input_value=pä..., input_type=str]"
    )
    masked = "'***' \"***\" *** [input_value=***, input_type=str]"
    assert mask_values(text, {f"Bearer {secret}"}) == masked


def test_value_limits() -> None:
    assert mask_values("abc defg", {"abc", "defg"}) == "abc ***"
    values = [f"value{number}" for number in range(VALUES_MAX + 1)]
    assert (mask_values("other", values[1:]), mask_values("other", values)) == ("other", "***")


def test_partial_with_the_name_of_its_function_masks_the_right_position():
    def log_in(host, password, user): ...

    function = functools.update_wrapper(functools.partial(log_in, "smtp"), log_in)
    policy = POLICY.for_function(function, "log_in", None)
    assert displayed(SECRET, "ann", policy=policy) == "('***', 'ann') {}"


def test_argument_that_raises_when_searched_is_sent_and_masked(caplog):
    class Lazy(Mapping):
        def __getitem__(self, key):
            raise ConnectionError(SECRET)

        def __iter__(self):
            return iter("a")

        def __len__(self):
            return 1

    app = Celery(broker="raftmq://127.0.0.1:1//", set_as_current=False)
    for _ in range(2):
        message = app.amqp.as_task_v2("id", "pay", [Lazy(), SECRET], {"token": SECRET})
        assert (message.headers["argsrepr"], message.headers["kwargsrepr"]) == (
            "('***',)",
            "{'***'}",
        )
    assert turned_off.turned_off() == {"showing arguments": ["readable arguments for task pay"]}
    assert caplog.text.count("(ConnectionError)") == 1 and SECRET not in caplog.text
