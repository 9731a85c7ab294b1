"""Lists the Python API: one line for each function, class, method, attribute and value.

    function raftmq.app_cache(app, name, *, url=, **options)
    class raftmq.Client(url=, *, timeout=, ...)
    kind raftmq.errors.NoRoute is raftmq.errors.Refused
    method raftmq.Client.locks.break_(name, ...)     reached without an import
    attribute raftmq.Client.timeout
    value raftmq.errors.Code.NO_ROUTE = 312

An argument with a default is followed by `=`. The members of a returned object are listed under the
path by which an application reaches it, unless its class has a public name.
"""

import ast
import enum
import importlib
import inspect
import re
import sys
import types
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from functools import cache, cached_property
from typing import Any

import msgspec

PACKAGES = ("broker", "kombu_transport")
MODULES = (
    "raftmq",
    "raftmq.aio",
    "raftmq.celery_errors",
    "raftmq.django_cache",
    "raftmq.django_tasks",
    "raftmq.dogpile_cache",
    "raftmq.errors",
    "raftmq.outbox",
)
"""The public modules. Their API is their `__all__`."""
SPECIAL = (
    "__enter__ __exit__ __aenter__ __aexit__ __iter__ __next__ __aiter__ __anext__ __await__ "
    "__call__ __contains__ __len__ __bool__ __getitem__ __setitem__ __delitem__"
)
"""Special methods, which applications use without naming them."""
FOR_THE_PACKAGE = {
    "Client": "call check_publish engine events_waiting io_thread wait",
    "Cache": (
        "bind client execute_plan find options plans read_entries read_or_compute read_value "
        "read_values read_versioned run seconds try_local_edit"
    ),
    "Consumer": "cancel deaf doubted hand seat window window_seq",
}
"""Undocumented members that lack an underscore only because other client modules use them."""
MADE_BY_PROGRAMS = ("Client", "AsyncLocks", "AsyncCache")
"""Classes that applications instantiate, in addition to data and exception classes."""


_DATA = (msgspec.Struct, tuple, BaseException)


def lines() -> Iterator[str]:
    """Yield every line of the Python API, possibly with duplicates."""
    modules = map(importlib.import_module, MODULES)
    public = {f"{m.__name__}.{name}": getattr(m, name) for m in modules for name in m.__all__}
    known = {thing: name for name, thing in public.items() if isinstance(thing, type)}
    for name, thing in public.items():
        if isinstance(thing, type):
            yield from _class_lines(name, thing, known)
        elif inspect.isroutine(thing):
            yield f"function {name}{arguments_of(thing)}"
        else:
            yield f"name {name}"


# --- classes --------------------------------------------------------------------------------


def _class_lines(name: str, kind: type, known: dict[type, str]) -> Iterator[str]:
    if not issubclass(kind, enum.Enum):
        made = name.split(".")[-1] in MADE_BY_PROGRAMS or issubclass(kind, _DATA)
        made = made or _is_for_celery(kind)
        yield f"class {name}{arguments_of(kind) if made else ''}"
    for ancestor in kind.__mro__[1:]:
        if ancestor in known:
            yield f"kind {name} is {known[ancestor]}"
        elif ancestor.__module__ == "builtins" and ancestor is not object:
            yield f"kind {name} is {ancestor.__name__}"
    yield from _member_lines(name, kind, known, (kind,))


def _member_lines(
    name: str, kind: type, known: dict[type, str], above: tuple[type, ...]
) -> Iterator[str]:
    """Yield the lines for a class's members, without recursing into the classes in `above`."""
    if issubclass(kind, enum.Enum):
        yield from (f"value {name}.{one.name} = {one.value!r}" for one in kind)
    for member, (thing, module) in sorted(_members(kind).items()):
        called = isinstance(thing, staticmethod | classmethod) or inspect.isroutine(thing)
        called = called and not isinstance(thing, cached_property)
        if called:
            bound = thing.__func__ if isinstance(thing, staticmethod | classmethod) else thing
            text = arguments_of(bound, bound=not isinstance(thing, staticmethod))
            word = "async method" if inspect.iscoroutinefunction(bound) else "method"
            yield f"{word} {name}.{member}{text}"
        else:
            yield f"attribute {name}.{member}"
        if _is_for_celery(kind):
            continue  # only Kombu and Celery use the returned objects
        for given in _given(thing, module):
            if given not in known and given not in above:
                path = f"{name}.{member}{'()' if called else ''}"
                yield from _member_lines(path, given, known, (*above, given))


def _members(kind: type) -> dict[str, tuple[Any, str]]:
    """Map each public member that RaftMQ's classes define to (object, module)."""
    found: dict[str, tuple[Any, str]] = {}
    for one in reversed(kind.__mro__):
        if one.__module__.split(".")[0] not in PACKAGES:
            continue
        names = dict.fromkeys(_set_on_self(one)) | dict.fromkeys(_slots(one))
        annotations = get_annotations(one, format=Format.STRING)
        names |= annotations | dict(vars(one))
        hidden = FOR_THE_PACKAGE.get(kind.__name__, "").split()
        for name, thing in names.items():
            if (name[0] != "_" or name in SPECIAL.split()) and name not in hidden:
                if thing is None or type(thing).__name__ in ("member_descriptor", "_tuplegetter"):
                    thing = annotations.get(name)
                found[name] = (thing, one.__module__)
    if issubclass(kind, enum.Enum):
        return {name: each for name, each in found.items() if name not in kind.__members__}
    return found


def _slots(kind: type) -> tuple[str, ...]:
    slots = kind.__dict__.get("__slots__", ())
    return (slots,) if isinstance(slots, str) else tuple(slots)


def _set_on_self(kind: type) -> list[str]:
    """Return the attributes that the class assigns on `self`; none for data classes."""
    if issubclass(kind, (msgspec.Struct, tuple)):
        return []
    return _attributes_set(kind.__module__).get(kind.__qualname__, [])


@cache
def _attributes_set(module: str) -> dict[str, list[str]]:
    """Return the attributes assigned on `self` by each top-level class of a module."""
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    return {
        kind.name: [
            node.attr
            for node in ast.walk(kind)
            if isinstance(node, ast.Attribute)
            and isinstance(node.ctx, ast.Store)
            and isinstance(node.value, ast.Name)
            and node.value.id == "self"
        ]
        for kind in tree.body
        if isinstance(kind, ast.ClassDef)
    }


def _given(thing: Any, module: str) -> list[type]:
    """Return the RaftMQ classes in an attribute's annotation or a method's return type."""
    if isinstance(thing, property | cached_property):
        thing = thing.fget if isinstance(thing, property) else thing.func
    if isinstance(thing, staticmethod | classmethod):
        thing = thing.__func__
    if inspect.isroutine(thing):
        thing = get_annotations(thing, format=Format.STRING).get("return", "")
    words = re.findall(r"\w+", thing if isinstance(thing, str) else "")
    found = (getattr(sys.modules[module], word, None) for word in words)
    return [one for one in found if isinstance(one, type) and one.__module__.startswith(PACKAGES)]


def _is_for_celery(kind: type) -> bool:
    return kind.__module__.startswith("kombu_transport.")


# --- arguments ------------------------------------------------------------------------------


def arguments_of(thing: Any, *, bound: bool = False) -> str:
    """Format a signature as `(a, b=, *, c=)`, omitting the first parameter if `bound`."""
    is_error = isinstance(thing, type) and issubclass(thing, BaseException)
    if is_error and not isinstance(thing.__init__, types.FunctionType):
        return "(...)"  # any arguments
    arguments = list(inspect.signature(thing, annotation_format=Format.STRING).parameters.values())[
        bound:
    ]
    words, last = [], None
    for argument in arguments:
        if argument.kind is argument.KEYWORD_ONLY and last not in (
            argument.KEYWORD_ONLY,
            argument.VAR_POSITIONAL,
        ):
            words.append("*")
        if last is argument.POSITIONAL_ONLY and argument.kind is not last:
            words.append("/")
        stars = {argument.VAR_POSITIONAL: "*", argument.VAR_KEYWORD: "**"}.get(argument.kind, "")
        words.append(
            stars + argument.name + ("=" if argument.default is not argument.empty else "")
        )
        last = argument.kind
    if last is inspect.Parameter.POSITIONAL_ONLY:
        words.append("/")
    return f"({', '.join(words)})"
