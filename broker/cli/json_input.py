"""Decodes JSON that users pass on the command line."""

from __future__ import annotations

from typing import Any

import click
import msgspec

from broker.wire.nesting import LEVELS_MAX, refuse_deep_json


def decode_json(text: str, parameter: str, kind: Any = Any) -> Any:
    """Return the value of a parameter.

    Raise `msgspec.DecodeError` if it is not JSON of this kind, and `click.BadParameter` if it is
    nested deeper than nodes and workers can decode.
    """
    data = text.encode()
    try:
        refuse_deep_json(data)
        return msgspec.json.decode(data, type=kind)
    except RecursionError as error:
        message = f"the JSON is nested more than {LEVELS_MAX} levels deep"
        raise click.BadParameter(message, param_hint=parameter) from error
