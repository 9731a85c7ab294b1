"""The manual's tables list every option, argument and setting with its unit and default.

Each row starts with `| `name` | unit or value | default |`. A missing or stale row fails the test,
which shows the expected row.
"""

import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from kombu.transport.base import RABBITMQ_QUEUE_ARGUMENTS

from broker.config import Config
from broker.core.metadata.policies import ALTERNATE
from broker.core.metadata.routing import KINDS
from broker.core.shard.limits import limits_as_dict
from broker.core.shard.opening import initial_limits
from broker.wire.settings import OVERFLOWS, RULES, QueueSettings, settings_of
from kombu_transport.check.promises import check_promises
from kombu_transport.config.options import Options, limits_reconnecting, parse
from kombu_transport.results.backend import RaftMQBackend
from kombu_transport.runtime.link import LinkOptions
from kombu_transport.worker.startup import enable_read_ahead
from tests.kombu_transport.checked_apps import BACKEND, BROKER, RAFTMQ, make_app

DOCS = Path(__file__).resolve().parents[2] / "docs"
UNITS = {
    "crash_limit": "crashes",
    "publish_window": "messages",
    "publish_window_bytes": "bytes",
}
"""Units of numeric options. Durations are in seconds."""
KOMBU = ("message_ttl", "expires", "max_length", "max_length_bytes", "max_priority")
NOT_IN_LINK = {"retry_policy": "see below", "global_keyprefix": "none"}
"""Options that the result backend reads directly, with their documented defaults."""


def _rows(page: str, heading: str, columns: int) -> dict[str, tuple[str, ...]]:
    """Map each name in the table under a heading to its other cells. A row may have several
    names.
    """
    section = (DOCS / page).read_text().split(f"{heading}\n", 1)[1]
    section = re.split(r"^#+ ", section, maxsplit=1, flags=re.MULTILINE)[0]
    rows = {}
    for line in section.splitlines():
        cells = [cell.strip() for cell in line[1:].split("|")]
        if re.fullmatch(r"`[\w-]+`(, `[\w-]+`)*", cells[0]) and len(cells) > columns:
            for name in re.findall(r"[\w-]+", cells[0]):
                assert name not in rows, f"{name} is there twice"
                rows[name] = tuple(cells[1 : columns + 1])
    return rows


def _as_options(kind: type[msgspec.Struct]) -> dict[str, tuple[str, ...]]:
    """The default of an option is `None` if writing out its usual value changes anything."""
    setting, rows = BROKER if kind is Options else BACKEND, {}
    unset = _behavior(setting, {})
    for field in msgspec.structs.fields(kind):
        assert _behavior(setting, {field.name: None}) == unset, field.name
        unit, default = _option(field)
        is_default = _behavior(setting, {field.name: field.default}) == unset
        rows[field.name] = unit, default if is_default else "`None`"
    return rows


def _behavior(setting: str, options: dict[str, Any]) -> list[object]:
    """Return what a worker with safe defaults and its result backend derive from the options."""
    app = make_app(f"{RAFTMQ}?safe_defaults=1", **{setting: options})
    enable_read_ahead(app, 4)
    backend, given = app.backend, app.conf[BROKER]
    return [
        *(parse(given), limits_reconnecting(given), check_promises(app)),
        *(backend.link.options, backend.retry_policy, backend._may_keep_session),
    ]


def _option(field: msgspec.structs.FieldInfo) -> tuple[str, str]:
    unit, default = "", field.default
    if field.type is float:
        unit, default = "s", int(default) if default == int(default) else default
    elif field.type is int:
        unit = UNITS[field.name]
    return unit, f"`{default}`" if field.type in (bool, str, object) and default != "" else _plain(
        default
    )


def _plain(default: Any) -> str:
    if isinstance(default, tuple):
        return f"`{default[0]}`, …"
    if default is None:
        return "`None`"
    return "empty" if default == "" else str(default)


def test_every_transport_option_is_documented() -> None:
    assert _rows("reference/celery.md", "## Transport options", 2) == _as_options(Options)


def test_every_result_backend_option_is_documented() -> None:
    rows = _rows("reference/celery.md", "### Result backend options", 2)
    assert {name: rows.pop(name)[1] for name in NOT_IN_LINK} == NOT_IN_LINK
    assert rows == _as_options(LinkOptions)


def test_result_retry_policy_is_documented() -> None:
    text = (DOCS / "reference/celery.md").read_text()
    policy = RaftMQBackend.retry_policy
    assert set(policy) == {"max_retries", "interval_start", "interval_step", "interval_max"}
    assert f"other processes retry {policy['max_retries']} times" in text
    for name in ("interval_start", "interval_step", "interval_max"):
        assert f"`{name}` ({policy[name]} s)" in text, (name, policy[name])
        assert _behavior(BACKEND, {"retry_policy": {name: policy[name]}}) == _behavior(BACKEND, {})


def _default(field: str) -> str:
    value = getattr(QueueSettings(), field)
    if field == "overflow":
        return f"`{next(name for name, number in OVERFLOWS.items() if number == value)}`"
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    return "none" if value is None else str(value)


def test_every_queue_argument_is_documented() -> None:
    rows = _rows("guides/queues.md", "## Arguments", 2)
    assert {name: default for name, (_, default) in rows.items()} == {
        f"x-{name}": _default(rule.field) for name, rule in RULES.items() if rule.in_arguments
    }


@pytest.mark.parametrize("name", sorted(n for n, rule in RULES.items() if rule.in_arguments))
def test_queue_argument_accepts_documented_values(name: str) -> None:
    said, _ = _rows("guides/queues.md", "## Arguments", 2)[f"x-{name}"]
    good, bad = _values(said)
    others = {"x-dead-letter-exchange": ""} if name == "dead-letter-routing-key" else {}
    for value in good:
        assert isinstance(settings_of({**others, f"x-{name}": value}), QueueSettings), value
    for value in bad:
        fault = settings_of({**others, f"x-{name}": value})
        assert isinstance(fault, str) and f"x-{name}" in fault, (value, fault)


def _values(said: str) -> tuple[list[object], list[object]]:
    """Values inside the documented range are accepted, and values outside it are rejected."""
    if found := re.search(r"from (\d+)$", said):
        least = int(found[1])
        return [least, least + 1], [least - 1, str(least), True, 1.5]
    if found := re.fullmatch(r"(\d+) to (\d+)", said):
        least, most = int(found[1]), int(found[2])
        return [least, most], [least - 1, most + 1, str(least)]
    if said in ("name", "key"):
        return ["", "a"], [1, True]
    if said == "`true`, `false`":
        return [True, False], ["true", 1]
    words = re.findall(r"`([\w-]+)`", said)
    assert words, f"the page says {said!r}"
    return list(words), ["other", 1]


def test_every_policy_setting_is_documented() -> None:
    beside = {True: "the smaller value applies", False: "the argument applies"}
    wanted = {
        name: beside[rule.smaller] if rule.in_arguments else ""
        for name, rule in RULES.items()
        if rule.in_policies
    }
    wanted[ALTERNATE] = "the argument applies"
    rows = _rows("guides/queues.md", "### Policy settings", 2)
    assert {name: argument for name, (_, argument) in rows.items()} == wanted


def test_every_cluster_limit_is_documented() -> None:
    text = (DOCS / "reference/limits.md").read_text()
    rows = re.findall(r"^\|[^|]+\| ([\d,]+).*`(\w+_max)` \|$", text, re.MULTILINE)
    assert {name: int(default.replace(",", "")) for default, name in rows} == limits_as_dict(
        initial_limits(Config())
    )


def test_every_exchange_type_is_documented() -> None:
    row = re.search(
        r"^\| exchanges \| ([\w, ]+);", (DOCS / "reference/celery.md").read_text(), re.M
    )
    assert row and sorted(row[1].split(", ")) == sorted(KINDS)


def test_kombu_argument_names_are_documented() -> None:
    text = (DOCS / "guides/queues.md").read_text()
    assert f"`Queue({', '.join(f'{name}=' for name in KOMBU)})`" in text
    arguments = {RABBITMQ_QUEUE_ARGUMENTS[name][0] for name in KOMBU}
    assert arguments <= {f"x-{name}" for name in RULES}
