"""Parses `name=value` pairs for policy settings and for queue and exchange arguments."""

from contextlib import suppress
from typing import Any

import click
import msgspec

from broker.cli.json_input import decode_json
from broker.text.booleans import parse_boolean
from broker.wire.settings import POLICY_FLAGS, POLICY_NUMBERS
lazy from broker.client.session.durations import parse_duration, size

DURATIONS = ("message-ttl", "expires", "deduplication-window", "rate-margin")
"""Settings that are stored in milliseconds, but may be given with another unit."""
SIZES = ("max-length-bytes",)


def settings_from(words: tuple[str, ...]) -> dict[str, Any]:
    """Parse policy settings from `name=value` pairs or from a single JSON object."""
    if len(words) == 1 and words[0].lstrip().startswith("{"):
        return {
            name: _number(name, value) if name in POLICY_NUMBERS and type(value) is str else value
            for name, value in _from_json(words[0]).items()
        }
    settings: dict[str, Any] = {}
    for word in words:
        name, sign, text = word.partition("=")
        if not name or not sign:
            hint = f"{word!r} is not valid; use setting=value"
            raise click.BadParameter(hint, param_hint="settings")
        if name in settings:
            raise click.BadParameter(f"{name} is set twice", param_hint="settings")
        if name in POLICY_FLAGS and (flag := parse_boolean(text)) is not None:
            settings[name] = flag
        else:
            settings[name] = _number(name, text) if name in POLICY_NUMBERS else text
    return settings


def _from_json(text: str) -> dict[str, Any]:
    try:
        settings: dict[str, Any] = decode_json(text, "settings", dict[str, Any])
        return settings
    except msgspec.DecodeError as error:
        fault = f"not valid JSON: {error}"
    with suppress(msgspec.DecodeError):
        decode_json(text + "}", "settings")
        fault = "not valid JSON: the last } is missing"
    if '"' not in text:
        fault += "; put names and strings in double quotes, and the whole value in single quotes"
    raise click.BadParameter(fault, param_hint="settings")


def _number(name: str, text: str) -> int:
    """Parse an integer setting. Durations and sizes may have a unit."""
    with suppress(ValueError):
        return int(text)
    try:
        if name in DURATIONS:
            return round(parse_duration(text, 0.001) * 1000)
        if name in SIZES:
            return size(text)
    except ValueError as error:
        raise click.BadParameter(f"{name}: {text!r} is {error}", param_hint="settings") from error
    hint = f"{name} must be a whole number, not {text!r}"
    raise click.BadParameter(hint, param_hint="settings")


def arguments_from(words: tuple[str, ...]) -> dict[str, Any] | None:
    """Parse arguments from `name=value` pairs. Values are JSON if valid, and strings otherwise."""
    found: dict[str, Any] = {}
    for word in words:
        name, sign, text = word.partition("=")
        if not name or not sign:
            raise click.BadParameter(f"{word!r} is not name=value", param_hint="--argument")
        # Parse these like policy settings, which accept units and the usual spellings of booleans.
        if name.removeprefix("x-") in (*POLICY_NUMBERS, *POLICY_FLAGS):
            found[name] = settings_from((word.removeprefix("x-"),))[name.removeprefix("x-")]
            continue
        try:
            found[name] = decode_json(text, "--argument")
        except msgspec.DecodeError:
            found[name] = text
    return found or None
