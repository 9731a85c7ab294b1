r"""A deterministic regular expression engine for the name patterns of policies.

A pattern matches if it matches any part of the name; use `^` and `$` to anchor it. This subset of
the usual syntax is supported:

    a  .  [a-z_]  [^0-9]  \.          one character
    \d \w \s \D \W \S                 character classes, ASCII only
    x*  x+  x?  x*?  x+?  x??
    (x|y)  (?:x)  x|y
    ^  $                              only at the ends of a top-level alternative

Python's `re` is not used because some patterns take exponential time and because its behavior
differs between Python versions, which could make replicas diverge. A pattern is compiled to a
Glushkov automaton with one bit per character position, so matching takes time proportional to the
name's length times the pattern's length.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

PATTERN_BYTES_MAX = 255
"""Maximum size of a pattern in UTF-8."""

GROUPS_MAX = 20
"""Maximum nesting depth of groups, which bounds the parser's recursion."""

REMEMBERED_MAX = 1024
"""Maximum number of cached transitions per automaton. At the limit, the cache is cleared."""

_LAST = 0x10FFFF
_CLASSES = {
    "d": ((48, 57),),
    "w": ((48, 57), (65, 90), (95, 95), (97, 122)),
    "s": ((9, 13), (32, 32)),
}
_CONTROLS = {"n": "\n", "t": "\t", "r": "\r", "f": "\f", "v": "\v"}
_SPECIAL = frozenset("\\.[]()*+?{}|^$")


class PatternFault(ValueError):
    """A pattern is invalid. The message gives the reason and the position."""


class _Set(NamedTuple):
    """A set of characters, as ranges of code points."""

    ranges: tuple[tuple[int, int], ...]
    negated: bool = False

    def has(self, character: str) -> bool:
        code = ord(character)
        return any(low <= code <= high for low, high in self.ranges) != self.negated

    def example(self) -> str:
        """Return a character in the set, preferably a readable one, or "" if none is found."""
        candidates = ("x", "0", "-", *(chr(low) for low, _ in self.ranges))
        return next(filter(self.has, candidates), "")


class _PatternPart(NamedTuple):
    """A subexpression, as bit masks of the positions at which it can start and end."""

    empty: bool  #: whether it matches the empty string
    first: int
    last: int


_NOTHING = _PatternPart(True, 0, 0)


@dataclass(slots=True)
class _Alternative:
    """One top-level alternative of a pattern, with its own automaton."""

    part: _PatternPart
    sets: list[_Set]
    follow: list[int]  #: position -> positions that may come next
    from_start: bool
    to_end: bool
    prefix: str = ""  #: required literal prefix, which rejects most names quickly
    steps: dict[int, dict[str, int]] = field(default_factory=dict)
    """Transition cache: state -> character -> next state."""
    remembered: int = 0

    def __post_init__(self) -> None:
        if self.from_start and not self.part.empty:
            self.prefix = self._prefix()

    def _prefix(self) -> str:
        """Return the literal prefix that every match must start with."""
        found, reach = "", self.part.first
        while reach and not reach & (reach - 1):
            at = reach.bit_length() - 1
            ranges, negated = self.sets[at]
            if negated or len(ranges) > 1 or ranges[0][0] != ranges[0][1]:
                break
            found += chr(ranges[0][0])
            if self.part.last & reach:
                break
            reach = self.follow[at]
        return found

    def example(self) -> str:
        """Return a short nonempty string that matches, found by breadth-first search."""
        visited, paths = 0, deque([("", self.part.first)])
        while paths:
            text, reach = paths.popleft()
            for position in _bits(reach & ~visited):
                longer = text + self.sets[position].example()
                if self.part.last >> position & 1:
                    return longer
                paths.append((longer, self.follow[position]))
            visited |= reach
        return ""

    def is_in(self, name: str) -> bool:
        """Return whether this alternative matches any part of the name."""
        first, last = self.part.first, self.part.last
        if self.part.empty and not (self.from_start and self.to_end and name):
            return True
        if not name.startswith(self.prefix):
            return False
        at, begin, steps = 0, first << len(self.sets), self.steps
        for character in name:
            known = steps.get(at | begin)
            after = None if known is None else known.get(character)
            at = self._step(at | begin, character) if after is None else after
            if at & last and not self.to_end:
                return True
            if self.from_start:
                if not at:
                    return False
                begin = 0
        return bool(at & last)

    def _step(self, state: int, character: str) -> int:
        """Compute and cache the automaton's next state for a character.

        The high bits of `state` hold the positions at which a new match may start with this
        character.
        """
        if self.remembered >= REMEMBERED_MAX:
            self.steps.clear()
            self.remembered = 0
        self.remembered += 1
        found = self._find(state, character)
        self.steps.setdefault(state, {})[character] = found
        return found

    def _find(self, state: int, character: str) -> int:
        count = len(self.sets)
        reach = state >> count
        for position in _bits(state & ((1 << count) - 1)):
            reach |= self.follow[position]
        return sum(1 << at for at in _bits(reach) if self.sets[at].has(character))


class Pattern:
    """A compiled pattern."""

    def __init__(self, text: str) -> None:
        """Compile a pattern. Raise `PatternFault` if it is invalid."""
        length = len(text.encode("utf-8", "surrogatepass"))
        if length > PATTERN_BYTES_MAX:
            raise PatternFault(
                f"is {length} bytes long, but only {PATTERN_BYTES_MAX} bytes are allowed"
            )
        self._alternatives = _PatternParser(text).alternatives()

    def matches(self, name: str) -> bool:
        """Return whether the pattern matches any part of the name."""
        return any(alternative.is_in(name) for alternative in self._alternatives)

    def example(self) -> str:
        """Return a short name that the pattern matches, or "" if none is found."""
        names = (alternative.example() for alternative in self._alternatives)
        return next((name for name in names if name and self.matches(name)), "")


class _PatternParser:
    """A recursive descent parser for patterns."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0
        self._depth = 0
        self._sets: list[_Set] = []
        self._follow: list[int] = []

    def alternatives(self) -> list[_Alternative]:
        """Parse the whole pattern."""
        found = []
        while True:
            self._sets, self._follow = [], []
            from_start = self._take("^")
            part = self._sequence()
            to_end = self._take("$")
            found.append(_Alternative(part, self._sets, self._follow, from_start, to_end))
            if self._at == len(self._text):
                return found
            if not self._take("|"):
                raise self._unexpected()

    def _sequence(self) -> _PatternPart:
        part = _NOTHING
        while self._peek() not in ("", "|", ")", "$"):
            part = self._join(part, self._repeated())
        return part

    def _join(self, one: _PatternPart, other: _PatternPart) -> _PatternPart:
        """Return the concatenation of two parts."""
        self._lead(one.last, other.first)
        return _PatternPart(
            one.empty and other.empty,
            one.first | (other.first if one.empty else 0),
            other.last | (one.last if other.empty else 0),
        )

    def _repeated(self) -> _PatternPart:
        part = self._single()
        sign = self._peek()
        if sign not in ("*", "+", "?") or not sign:
            return part
        self._at += 1
        if sign != "?":
            self._lead(part.last, part.first)
        self._take("?")  # lazy and greedy quantifiers match the same names
        return part if sign == "+" else part._replace(empty=True)

    def _lead(self, sources: int, targets: int) -> None:
        for source in _bits(sources):
            self._follow[source] |= targets

    def _single(self) -> _PatternPart:
        sign = self._peek()
        if sign == "(":
            return self._group()
        if sign == "[":
            return self._position(self._bracket())
        if sign == "\\":
            return self._position(self._escaped())
        if sign in _SPECIAL - {"."}:
            raise self._unexpected()
        self._at += 1
        return self._position(_Set(((0, _LAST),)) if sign == "." else _of(sign))

    def _position(self, characters: _Set) -> _PatternPart:
        bit = 1 << len(self._sets)
        self._sets.append(characters)
        self._follow.append(0)
        return _PatternPart(False, bit, bit)

    def _group(self) -> _PatternPart:
        self._depth += 1
        if self._depth > GROUPS_MAX:
            raise self._fault(f"{self._here()} exceeds the limit of {GROUPS_MAX} nested groups")
        self._at += 1
        if self._take("?") and not self._take(":"):
            raise self._fault(
                f"{self._here()} cannot follow '(?'; only '(?:' is supported",
                at_end="it ends with an incomplete '(?'",
            )
        part = self._sequence()
        while self._take("|"):
            other = self._sequence()
            part = _PatternPart(
                part.empty or other.empty, part.first | other.first, part.last | other.last
            )
        if not self._take(")"):
            raise self._fault(f"expected ')' but found {self._here()}", at_end="missing ')'")
        self._depth -= 1
        return part

    def _bracket(self) -> _Set:
        self._at += 1
        negated = self._take("^")
        ranges: list[tuple[int, int]] = []
        while not ranges or self._peek() != "]":
            low = self._of_bracket()
            if self._peek() == "-" and self._text[self._at + 1 : self._at + 2] not in ("]", ""):
                low = self._range(low)
            ranges += low.ranges
        self._at += 1
        return _Set(tuple(ranges), negated)

    def _range(self, low: _Set) -> _Set:
        self._at += 1
        high = self._of_bracket()
        (first, also_first), *more = low.ranges + high.ranges
        last, also_last = more[-1]
        if len(more) > 1 or first != also_first or last != also_last or first > last:
            raise self._fault(
                f"bad character range before {self._here()}", at_end="it ends with an invalid range"
            )
        return _Set(((first, last),))

    def _of_bracket(self) -> _Set:
        """Parse one character or class inside brackets."""
        sign = self._peek()
        if not sign:
            raise self._fault("missing ']'")
        if sign == "\\":
            found = self._escaped()
            if found.negated:
                raise self._fault(
                    f"the negated class before {self._here()} is not supported inside brackets",
                    at_end="negated classes are not supported inside brackets",
                )
            return found
        self._at += 1
        return _of(sign)

    def _escaped(self) -> _Set:
        self._at += 1
        sign = self._peek()
        if sign and sign.lower() in _CLASSES:
            self._at += 1
            return _Set(_CLASSES[sign.lower()], sign.isupper())
        if sign in _CONTROLS:
            self._at += 1
            return _of(_CONTROLS[sign])
        if not sign or (sign.isascii() and sign.isalnum()):
            raise self._fault(
                f"unsupported escape character {self._here()}", at_end="it ends with a lone '\\'"
            )
        self._at += 1
        return _of(sign)

    def _peek(self) -> str:
        return self._text[self._at : self._at + 1]

    def _take(self, sign: str) -> bool:
        if self._peek() != sign:
            return False
        self._at += 1
        return True

    def _here(self) -> str:
        return f"'{self._peek()}' at position {self._at + 1}"

    def _unexpected(self) -> PatternFault:
        return self._fault(f"unexpected {self._here()}; escape it with '\\' to match it literally")

    def _fault(self, text: str, *, at_end: str = "") -> PatternFault:
        """Return an error. `at_end` replaces `text` if there is no character left to point at."""
        return PatternFault(f"is invalid: {at_end if at_end and not self._peek() else text}")


def _of(character: str) -> _Set:
    return _Set(((ord(character), ord(character)),))


def _bits(mask: int) -> Iterator[int]:
    """Yield the positions of the bits that are set, lowest first."""
    while mask:
        low = mask & -mask
        yield low.bit_length() - 1
        mask ^= low
