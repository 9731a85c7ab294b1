"""The resource that locks protect: counters that reject stale fencing tokens.

    read(lock, token)                  returns the number and records the token
    write(lock, owner, token, number) --current token--> stores the number and the token
                                      --stale token----> rejected

A holder reads the counter, pauses and writes it back incremented. The counter must therefore equal
the number of accepted writes, which reveals a lost update regardless of the tokens.
"""

from dataclasses import dataclass, field

from tests.chaos.histories.history import Mode, Write
from tests.chaos.histories.rules import Violation


@dataclass(slots=True)
class FencedRegister:
    """A counter and the highest token seen for each lock, and a log of all writes."""

    numbers: dict[str, int] = field(default_factory=dict)
    tokens: dict[str, int] = field(default_factory=dict)
    writes: list[Write] = field(default_factory=list)
    lost: list[Violation] = field(default_factory=list)

    def read(self, lock: str, token: int = 0) -> int:
        """Return the counter that a lock protects, and fence off all older tokens.

        Otherwise a late write from a previous holder could overwrite the value just read.
        """
        self.tokens[lock] = max(token, self.tokens.get(lock, 0))
        return self.numbers.get(lock, 0)

    def write(
        self, lock: str, owner: str, token: int, number: int, *, at: float, valid: bool
    ) -> bool:
        """Return whether the write is accepted. `valid`: the writer's lease is unexpired."""
        accepted = token >= self.tokens.get(lock, 0)
        self.writes.append(Write(lock, owner, token, at, accepted, valid, Mode.EXCLUSIVE))
        if not accepted:
            return False
        if number != self.read(lock) + 1:
            text = f"{owner} with token {token} writes {number} of {lock} over {self.read(lock)}"
            self.lost.append(Violation("no write is lost", text))
        self.numbers[lock] = number
        self.tokens[lock] = token
        return True
