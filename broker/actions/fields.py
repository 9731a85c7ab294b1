"""Shared field types for actions, and annotations that control their command-line form.

For example, `Annotated[str, InCommand(name="queue")]` makes a field appear as the argument QUEUE,
and `Annotated[bool, ONLY_HTTP]` leaves a field out of the command.
"""

from collections.abc import Mapping
from functools import cache
from typing import Annotated, Any, Final, NamedTuple, get_args, get_origin

import msgspec
from msgspec import Meta

from broker.errors import ConfigError
from broker.wire.task_ends import MESSAGE_MAX

Seconds = Annotated[float, Meta(ge=0, le=1e9)]
Name = Annotated[str, Meta(max_length=255)]
SearchText = Annotated[str, Meta(max_length=MESSAGE_MAX)]
Priority = Annotated[int, Meta(ge=0, le=9)]

TEXT_CHARS_MAX: Final = 4096
"""Maximum length of any string parameter of an action. Most have a lower limit of their own."""
_JSON_FIELDS: Final = ("args", "kwargs", "options")  #: limited by the size of a schedule entry


def check_lengths(
    kind: type[msgspec.Struct], given: Mapping[str, Any], labels: Mapping[str, str]
) -> None:
    """Raise `ConfigError` for an overlong parameter, before an action parses or searches for it.

    Args:
        given: The values, by the names of the fields of `kind`.
        labels: What the caller's interface calls each field, such as `--text`.
    """
    for name, most in _lengths_max(kind).items():
        value = given.get(name)
        for each in value if isinstance(value, tuple | list) else (value,):
            if isinstance(each, str) and len(each) > most:
                raise ConfigError(
                    f"{labels[name]} has {len(each):,} characters; the limit is {most:,}"
                )


@cache
def _lengths_max(kind: type[msgspec.Struct]) -> dict[str, int]:
    found = {}
    for field in msgspec.structs.fields(kind):
        base, meta, _ = split_annotation(field.type)
        if get_origin(base) is tuple:
            meta = split_annotation(get_args(base)[0]).meta
        if field.name not in _JSON_FIELDS:
            found[field.name] = meta.max_length or TEXT_CHARS_MAX
    return found


class InCommand(NamedTuple):
    """An annotation that overrides how a field appears on the command line."""

    name: str = ""  #: argument name; "" uses the field name
    metavar: str = ""  #: placeholder in the help; "" derives it from the name
    is_option: bool = False  #: make a required or tuple field an option instead of an argument
    is_lines: bool = False  #: each line of a tuple's argument is a value of its own
    is_only_http: bool = False  #: omit the field from the command
    is_only_command: bool = False  #: omit the field from the HTTP endpoint


ONLY_HTTP: Final = InCommand(is_only_http=True)
ONLY_COMMAND: Final = InCommand(is_only_command=True)


class FieldType(NamedTuple):
    """A field's type, split into the base type and its annotations."""

    kind: Any  #: the type without annotations
    meta: Meta
    in_command: InCommand


def split_annotation(annotated: Any) -> FieldType:
    """Split an `Annotated` type into its base type, `Meta` and `InCommand`."""
    notes = getattr(annotated, "__metadata__", ())
    return FieldType(
        get_args(annotated)[0] if notes else annotated,
        next((each for each in notes if isinstance(each, Meta)), Meta()),
        next((each for each in notes if isinstance(each, InCommand)), InCommand()),
    )
