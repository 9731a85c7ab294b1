"""Lists the Python API: one line for each function, class, method, attribute and value.

    function kombu_transport.app_cache(app, name, *, url=, **options)
    class broker.client.Client(url=, *, timeout=, ...)
    kind broker.errors.NoRoute is broker.errors.Refused
    method broker.client.Client.locks.break_(name, ...)     reached without an import
    attribute broker.client.Client.timeout
    value broker.errors.Code.NO_ROUTE = 312
    import broker.client.session.url.parse_url is broker.client.parse_url
    importable kombu_transport.plugin.table                 undocumented, in a public module

An argument with a default is followed by `=`. The members of a returned object are listed under the
path by which an application reaches it, unless its class has a public name. An `import` line
records the module that defines a public name, because editors import it from there and pickles
refer to it.
"""

import ast
import enum
import importlib
import importlib.util
import inspect
import re
import sys
import types
from collections.abc import Iterator
from functools import cache, cached_property
from types import GenericAlias
from typing import Any

import msgspec

PACKAGES = ("broker", "kombu_transport")
MODULES: dict[str, tuple[str, ...]] = {
    "broker.errors": (),
    "broker.protocol": (),
    "broker.client": (),
    "broker.client.aio": (),
    "broker.client.aio_cache": (),
    "broker.cli": ("ENV_FILE", "ENV_PREFIX", "cli", "load_env_file", "main"),
    "broker.testing.pytest_plugin": ("raftmq_url", "raftmq_worker"),
    "broker.version": ("__version__",),
    "kombu_transport": (),
    "kombu_transport.aio": (),
    "kombu_transport.outbox": (),
    "kombu_transport.beat": ("RaftMQScheduler",),
    "kombu_transport.declaring": ("declare_queues",),
    "kombu_transport.django_cache": ("RaftMQCache",),
    "kombu_transport.django_tasks": ("RaftMQBackend",),
    "kombu_transport.dogpile_cache": ("RaftMQBackend", "SharedInvalidation"),
    "kombu_transport.errors": ("ResultsUnavailable", "StorageFull"),
    "kombu_transport.options": ("SECRET_NAMES",),
    "kombu_transport.plugin": ("raftmq",),
    "kombu_transport.register": ("register", "serializer"),
    "kombu_transport.results": ("RaftMQBackend",),
    "kombu_transport.together": (
        "TogetherMiddleware",
        "django_middleware",
        "publish_together",
        "together_in_flask",
    ),
    "kombu_transport.transport": ("Transport",),
}
"""Public modules and the names that docs, examples, entry points or settings refer to.

An empty tuple stands for all public names of the module.
"""
FACADES = (
    "raftmq",
    "raftmq.aio",
    "raftmq.celery_errors",
    "raftmq.django_cache",
    "raftmq.django_tasks",
    "raftmq.dogpile_cache",
    "raftmq.errors",
    "raftmq.outbox",
)
"""Public modules that only re-export names of `MODULES`."""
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
    public = {
        f"{module}.{name}": thing
        for module, names in MODULES.items()
        if _exists(module)
        for name, thing in _names_of(importlib.import_module(module), names)
    }
    known = {thing: name for name, thing in public.items() if isinstance(thing, type)}
    for name, thing in public.items():
        yield from _import_lines(name, thing)
        if name.startswith("broker.testing."):  # the type of a fixture depends on pytest's version
            yield f"fixture {name}"
        elif isinstance(thing, type) and not isinstance(thing, GenericAlias):  # for Python 3.10
            yield from _class_lines(name, thing, known)
        elif inspect.isroutine(thing):
            yield f"function {name}{arguments_of(thing)}"
        elif isinstance(thing, int | str) and not name.endswith("__version__"):
            yield f"value {name} = {thing!r}"
        else:
            yield f"name {name}"
    for module in filter(_exists, MODULES):
        yield from _undocumented_lines(module, public)
    for module in filter(_exists, FACADES):
        yield from (f"name {module}.{name}" for name in importlib.import_module(module).__all__)


def _exists(module: str) -> bool:
    """Return whether this version has the module. Earlier releases lack some."""
    try:
        return importlib.util.find_spec(module) is not None
    except ModuleNotFoundError:  # its package is missing too
        return False


def _undocumented_lines(module: str, public: dict[str, Any]) -> Iterator[str]:
    for name, thing in vars(importlib.import_module(module)).items():
        is_own = callable(thing) and getattr(thing, "__module__", None) == module
        if is_own and name[0] != "_" and f"{module}.{name}" not in public:
            yield f"importable {module}.{name}"


def _import_lines(name: str, thing: Any) -> Iterator[str]:
    if (isinstance(thing, type) or inspect.isfunction(thing)) and _is_ours(thing):
        definition = f"{thing.__module__}.{thing.__name__}"
        if definition != name:
            yield f"import {definition} is {name}"


def _names_of(module: types.ModuleType, names: tuple[str, ...]) -> Iterator[tuple[str, Any]]:
    exported = getattr(module, "__all__", None)
    for name in names or exported or vars(module):
        thing = getattr(module, name)
        if names or exported or (name[0] != "_" and _is_ours(thing)):
            yield name, thing


def _is_ours(thing: Any) -> bool:
    """Return whether an object is defined by RaftMQ and is not a module."""
    if isinstance(thing, types.ModuleType) or type(thing).__module__ == "__future__":
        return False
    home = getattr(thing, "__module__", None)
    return not isinstance(home, str) or home.split(".")[0] in PACKAGES


# --- classes --------------------------------------------------------------------------------


def _class_lines(name: str, kind: type, known: dict[type, str]) -> Iterator[str]:
    if not issubclass(kind, enum.Enum):
        made = name.split(".")[-1] in MADE_BY_PROGRAMS or issubclass(kind, _DATA)
        made = made or name.startswith("kombu_transport.")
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
        if name.startswith("kombu_transport."):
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
        annotations = inspect.get_annotations(one)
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
        thing = getattr(thing, "__annotations__", {}).get("return", "")
    words = re.findall(r"\w+", thing if isinstance(thing, str) else "")
    here = vars(sys.modules[module])
    found = (here.get(word) for word in words)
    return [one for one in found if isinstance(one, type) and _is_ours(one)]


# --- arguments ------------------------------------------------------------------------------


def arguments_of(thing: Any, *, bound: bool = False) -> str:
    """Format a signature as `(a, b=, *, c=)`, omitting the first parameter if `bound`."""
    is_error = isinstance(thing, type) and issubclass(thing, BaseException)
    if is_error and not isinstance(thing.__init__, types.FunctionType):
        return "(...)"  # any arguments; the reported signature varies by Python version
    arguments = list(inspect.signature(thing).parameters.values())[bound:]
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
