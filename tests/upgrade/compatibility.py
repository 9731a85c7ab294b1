"""Detection of breaking changes between two listings of the public API (see `surface/`).

These changes are compatible: a new line, a new optional argument, an argument that becomes
optional, and an option that accepts any string instead of only a number.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

WIDER = {"integer": ("float", "text"), "float": ("text",), "choice": ("text",)}
"""For each option type, the types that accept a superset of its values."""


class Argument(NamedTuple):
    """A parameter of a Python function."""

    name: str
    by_place: bool
    by_name: bool
    optional: bool


def breaking_changes(earlier: set[str], later: set[str]) -> list[str]:
    """Return a description of each change that breaks users of `earlier`."""
    now = {_subject(line): line for line in later}
    gone = (line for line in sorted(earlier - later) if not _holds(line, now))
    return [*(_sentence(line, now) for line in gone), *_new_requirements(earlier, later)]


def _subject(line: str) -> str:
    """Return the name that a line describes, without its arguments, value or type."""
    if line.startswith("argument"):
        return " ".join(re.split(r"(?<= \d) ", line)[:1])
    if line.startswith("option"):
        return re.sub(r"( --?[\w-]+) .*", r"\1", line)
    if line.startswith("metric"):
        return line.rpartition(" ")[0]
    return re.sub(r"\([^()]*\)$| = .*", "", line)


def _sentence(line: str, now: dict[str, str]) -> str:
    other = now.get(_subject(line))
    why = signature_problem(line, other) if other and "(" in other else ""
    return f"changed: {line}\n    now: {other}{why and f' ({why})'}" if other else f"gone: {line}"


def _holds(line: str, now: dict[str, str]) -> bool:
    other = now.get(_subject(line))
    if other is None:
        return False
    if line.startswith("option") and line == f"{other} required":
        return True
    if line.startswith("argument"):
        return other == f"{line} optional"
    if line.startswith("option"):
        kind = line.removeprefix(f"{_subject(line)} ").split()[0]
        return other in (line.replace(f" {kind}", f" {wider}") for wider in WIDER.get(kind, ()))
    return line.endswith(")") and other.endswith(")") and not signature_problem(line, other)


def _new_requirements(earlier: set[str], later: set[str]) -> Iterator[str]:
    """Yield new required arguments and options of commands that already existed."""
    subjects = {_subject(line) for line in earlier}
    for line in sorted(later):
        command = re.match(r"(?:argument|option) (.*?) (?:\d|-)", line)
        needed = line.endswith(" required") or re.match(r"argument .* \d \w+$", line)
        known = command and f"command {command[1]}" in earlier
        if needed and known and _subject(line) not in subjects:
            yield f"newly required: {line}"


# --- function arguments ---------------------------------------------------------------------


def signature_problem(earlier: str, later: str) -> str:
    """Return why a call valid for the earlier signature fails with the later one, or ""."""
    before, after = _arguments(earlier), _arguments(later)
    if not before or "..." in before:
        return ""
    places = [one for one in after.values() if one.by_place]
    for place, one in enumerate(one for one in before.values() if one.by_place):
        if place >= len(places) or (one.by_name and places[place].name != one.name):
            return f"{one.name} is no longer at position {place + 1}"
        if one.optional and not places[place].optional:
            return f"{places[place].name} is no longer optional"
    for name, one in before.items():
        if one.by_name and not (name in after and after[name].by_name):
            return f"{name} cannot be passed by name"
        if one.by_name and one.optional and not after[name].optional:
            return f"{name} is no longer optional"
        if name.startswith("*") and name not in after:
            return f"no {name}"
    number = sum(one.by_place for one in before.values())
    for one in after.values():
        old = one.name in before or (one.by_place and places.index(one) < number)
        if not old and not one.optional:
            return f"{one.name} is now required"
    return ""


def _arguments(line: str) -> dict[str, Argument]:
    """Parse a signature into its parameters, keyed by name and in order."""
    inside = re.search(r"\(([^()]*)\)$", line)
    words = inside[1].split(", ") if inside and inside[1] else []
    found: dict[str, Argument] = {}
    by_place = True
    for word in words:
        name = word.removesuffix("=")
        if word == "/":
            found = {one.name: one._replace(by_name=False) for one in found.values()}
        elif word.startswith("*"):
            by_place = by_place and word.startswith("**")
            if word != "*":
                found[word] = Argument(word, by_place=False, by_name=False, optional=True)
        else:
            found[name] = Argument(name, by_place, by_name=True, optional=word.endswith("="))
    return found
