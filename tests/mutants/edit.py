"""Patches a product function by editing its source, so that a mutant states only what it breaks.

The function is recompiled in its module with one source fragment replaced. The fragment must occur
exactly once, so a mutant fails until it is updated to match a product change.
"""

import ast
import inspect
import textwrap
from collections.abc import Callable
from types import FunctionType, ModuleType
from typing import Any

import pytest

Break = Callable[[pytest.MonkeyPatch], None]
"""Function that injects a bug into the product until the patch is undone."""


class EditFailed(AssertionError):
    """The fragment to replace does not occur exactly once."""


def edit(
    patch: pytest.MonkeyPatch, owner: type | ModuleType, name: str, old: str, new: str
) -> None:
    """Replace `old` with `new` in the source of `owner.name`.

    Line breaks and indentation in `old` need not match the source. `new` is one expression or
    statement, or several statements separated by `;`.
    """
    found = inspect.getattr_static(owner, name)
    function = _function(found)
    source = getattr(function, "edited", None) or _code_of(function)
    old = _flat(old)
    if source.count(old) != 1:
        raise EditFailed(f"{old!r} occurs {source.count(old)} times in {name}:\n{source}")
    source = _flat(source.replace(old, new))
    code = compile(source, inspect.getfile(function), "exec", dont_inherit=True)
    names: dict[str, Any] = {}
    exec(code, function.__globals__, names)
    changed = names[function.__name__]  # with its original decorators
    _function(changed).edited = source  # type: ignore[attr-defined]  for a second edit
    patch.setattr(owner, name, changed)


def edit_everywhere(
    patch: pytest.MonkeyPatch, name: str, old: str, new: str, *modules: ModuleType
) -> None:
    """Edit a function of the first module, and patch the other modules that import it by name."""
    edit(patch, modules[0], name, old, new)
    for module in modules[1:]:
        patch.setattr(module, name, getattr(modules[0], name))


def _function(found: object) -> FunctionType:
    if isinstance(found, property):
        found = found.fget
    elif isinstance(found, (staticmethod, classmethod)):
        found = found.__func__
    assert isinstance(found, FunctionType), found
    return found


def _code_of(function: FunctionType) -> str:
    """Return a function's normalized source without its docstring, which edits must not match."""
    (node,) = ast.parse(textwrap.dedent(inspect.getsource(function))).body
    assert isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef), node
    if ast.get_docstring(node) is not None:
        node.body = node.body[1:] or [ast.Pass()]
    return ast.unparse(node)


def _flat(source: str) -> str:
    """Normalize source code to one line per statement, without comments."""
    return ast.unparse(ast.parse(textwrap.dedent(source))) if _parses(source) else source


def _parses(source: str) -> bool:
    try:
        ast.parse(textwrap.dedent(source))
    except SyntaxError:
        return False
    return True
