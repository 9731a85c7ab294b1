"""Decodes JSON values given on the command line."""

from typing import Any

import click
import msgspec

from broker.wire.nesting import LEVELS_MAX, check_json_nesting


def decode_json(text: str, parameter: str, kind: Any = Any) -> Any:
    """Decode the JSON value of a command-line parameter.

    Raises:
        msgspec.DecodeError: If the value is not JSON of type `kind`.
        click.BadParameter: If it is nested more deeply than nodes and workers can decode.
    """
    data = text.encode()
    try:
        check_json_nesting(data)
        return msgspec.json.decode(data, type=kind)
    except RecursionError as error:
        message = f"the JSON is nested more than {LEVELS_MAX} levels deep"
        raise click.BadParameter(message, param_hint=parameter) from error
