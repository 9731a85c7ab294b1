"""Tests of the argument policy for Pydantic tasks, `**kwargs` and escaped values."""

from __future__ import annotations

import json
from typing import Any
from urllib.parse import quote_plus

import celery
import pytest
from celery import Celery

from kombu_transport.app.argument_policy import task_policy
from kombu_transport.app.secret_values import VALUES_MAX, mask_values


@pytest.mark.skipif(celery.VERSION < (5, 5), reason="Pydantic tasks are new in Celery 5.5")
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
