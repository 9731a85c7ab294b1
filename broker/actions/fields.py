"""Common types of the fields of actions, and how a field appears in its action's command.

name: Annotated[str, InCommand(name="queue")]                  raftmq message show QUEUE
durable: Annotated[bool, Meta(description="..."), ONLY_HTTP]   no option
"""

from __future__ import annotations

from typing import Annotated, Any, Final, NamedTuple, get_args

from msgspec import Meta

Seconds = Annotated[float, Meta(ge=0, le=1e9)]
Name = Annotated[str, Meta(max_length=255)]
Priority = Annotated[int, Meta(ge=0, le=9)]


class InCommand(NamedTuple):
    """A part of a field's annotation. Without it, the command has the field as it is."""

    name: str = ""  #: of the argument; "": that of the field
    metavar: str = ""  #: of the value in the help; "": made from the name
    is_option: bool = False  #: an option, although the field has no default or is a tuple
    is_only_http: bool = False  #: the command does not have the field
    is_only_command: bool = False  #: HTTP does not have the field


ONLY_HTTP: Final = InCommand(is_only_http=True)
ONLY_COMMAND: Final = InCommand(is_only_command=True)


class FieldType(NamedTuple):
    """The type of a field, divided into its parts."""

    kind: Any  #: without its annotations
    meta: Meta
    in_command: InCommand


def parts_of(annotated: Any) -> FieldType:
    """Return the parts of a field's type."""
    notes = getattr(annotated, "__metadata__", ())
    return FieldType(
        get_args(annotated)[0] if notes else annotated,
        next((each for each in notes if isinstance(each, Meta)), Meta()),
        next((each for each in notes if isinstance(each, InCommand)), InCommand()),
    )
