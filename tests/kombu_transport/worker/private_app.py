"""Tasks with secret arguments, and tasks that keep no arguments."""

import os
import signal
from base64 import b64decode, b64encode
from typing import Any

from kombu.serialization import register
from kombu.utils import json

from tests.support.results_app import app

register(
    "sealed",
    lambda value: b64encode(json.dumps(value).encode()),
    lambda data: json.loads(b64decode(data)),
    "x/sealed",
    "binary",
)


@app.task(bind=True, name="login", max_retries=1, default_retry_delay=0, autoretry_for=(OSError,))  # type: ignore[untyped-decorator]
def login(self: Any, how: str, password: str, options: dict[str, str] | None = None) -> str:
    if how == "retry":
        raise OSError(f"cannot use {password}")
    if how == "pop" and options:
        raise ValueError(options.pop("apiKey"))
    if how == "die":
        os.killpg(0, signal.SIGKILL)
    if how == "fail":
        raise ValueError(f"{password!r} is wrong")
    return "fail"


@app.task(name="store")  # type: ignore[untyped-decorator]
def store(*records: Any, **more: Any) -> None:
    pass


@app.task(name="private", keep_arguments=False)  # type: ignore[untyped-decorator]
def private(how: str, record: str) -> None:
    if how == "fail":
        raise ValueError(record)


@app.task(name="public", keep_arguments=True)  # type: ignore[untyped-decorator]
def public(record: str) -> None:
    if record != "pass":
        raise ValueError(record)


@app.task(name="mail", max_retries=1, default_retry_delay=0, autoretry_for=(OSError,))  # type: ignore[untyped-decorator]
def mail(order: int, to: str, body: str) -> None:
    if not mail.request.retries:
        raise OSError(f"cannot send {body!r}")


@app.task(name="look_up")  # type: ignore[untyped-decorator]
def look_up(user: int) -> str:
    return f"user{user}@example.net"
