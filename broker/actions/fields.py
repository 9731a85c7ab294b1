"""Shared field types for actions, and annotations that control their command-line form.

For example, `Annotated[str, InCommand(name="queue")]` makes a field appear as the argument QUEUE,
and `Annotated[bool, ONLY_HTTP]` leaves a field out of the command.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, NamedTuple, get_args

from msgspec import Meta

Seconds = Annotated[float, Meta(ge=0, le=1e9)]
Name = Annotated[str, Meta(max_length=255)]
Priority = Annotated[int, Meta(ge=0, le=9)]


class InCommand(NamedTuple):
    """An annotation that overrides how a field appears on the command line."""

    name: str = ""  #: argument name; "" uses the field name
    metavar: str = ""  #: placeholder in the help; "" derives it from the name
    is_option: bool = False  #: make a required or tuple field an option instead of an argument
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
