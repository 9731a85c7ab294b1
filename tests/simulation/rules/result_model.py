"""Independent model of one shard's result store, derived from its log.

- A read returns a value that was current between its request and response.
- A final result is kept until it is deleted.
- A chord is claimed only when all of its parts are present, and by one (session, part) at a time.
  The claim is released when the session ends.

Only keys without a TTL are modeled. Changed keys are compared with the state machine after each
entry.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from broker.core.shard.machine import ShardMachine
from broker.services.results.machine import ResultMachine
from broker.wire.commands import (
    AnyCommand,
    ChordEnd,
    ChordGrow,
    ChordPart,
    ResultDelete,
    ResultIncrement,
    ResultPut,
    ResultRecall,
    SessionDown,
    ToResults,
    command_id,
)
from broker.wire.effects import Confirm, Effect, Refuse, Reply
from tests.simulation.violation import Violation


@dataclass
class _Chord:
    size: int = 0
    parts: dict[bytes, tuple[int, int, bytes]] = field(default_factory=dict)
    """Digest of the part's name -> (index, command ID, value)."""
    grown: set[bytes] = field(default_factory=set)
    claim: tuple[int, bytes] | None = None
    ended: bool = False

    @property
    def total(self) -> int:
        return self.size + len(self.grown) if self.size else 0


@dataclass
class ResultModel:
    shard: int
    machine: ShardMachine
    values: dict[bytes, tuple[bytes, bool, int]] = field(default_factory=dict)
    """Key digest -> (value, whether it is final, command ID or 0 for a counter)."""
    versions: dict[bytes, list[tuple[int, bytes | None]]] = field(default_factory=dict)
    """Key digest -> (entry index, value from that entry on), in ascending order."""
    stored: dict[bytes, list[bytes]] = field(default_factory=dict)
    """Key digest -> every value ever stored, in order, even if overwritten within one entry."""
    chords: dict[bytes, _Chord] = field(default_factory=dict)
    replies: dict[tuple[int, int], object] = field(default_factory=dict)
    """(session, seq) -> the first response, which every retry must repeat."""
    claims: int = 0
    recalls: int = 0

    def apply_entry(
        self, index: int, commands: Sequence[AnyCommand], effects: Sequence[Effect]
    ) -> None:
        """Update the model from an applied entry and check the machine's responses."""
        answers: dict[tuple[int, int], Any] = {}
        for effect in effects:
            if isinstance(effect, Reply):
                answers[effect.session, effect.seq] = effect.value
            elif isinstance(effect, Confirm | Refuse):
                answers[effect.session, effect.seq] = effect
        touched: dict[bytes, None] = {}
        for offset, command in enumerate(commands):
            if isinstance(command, SessionDown):
                for chord in self.chords.values():
                    if chord.claim is not None and chord.claim[0] == command.session:
                        chord.claim = None
            if isinstance(command, ResultRecall):
                self._recalled(command, command_id(index, offset))
            if not isinstance(command, ToResults):
                continue
            asked = (getattr(command, "session", 0), getattr(command, "seq", 0))
            if asked not in answers:
                continue  # the session has ended, or the operation is below its floor
            if asked in self.replies:
                if self.replies[asked] != answers[asked]:
                    text = f"{asked}: {self.replies[asked]} first, then {answers[asked]}"
                    raise Violation("a retry is answered as before", text)
                continue
            expected = self._do(command, command_id(index, offset), touched, answers[asked])
            self.replies[asked] = answers[asked]
            if expected is not _ANY and expected != answers[asked]:
                text = f"shard {self.shard}, {command}: {answers[asked]}, not {expected}"
                raise Violation("results match the log", text)
        for key in touched:
            value = self.values.get(key)
            found = self.machine[ResultMachine].find(key)
            if (found is None) != (value is None):
                text = f"shard {self.shard}, entry {index}: {found}, not {value}"
                raise Violation("results match the log", text)
            if found is not None and value is not None:
                number = None if value[2] else int(value[0])
                if (found.id, found.number) != (value[2], number):
                    text = f"shard {self.shard}, entry {index}: {found}, not {value}"
                    raise Violation("results match the log", text)
            known = self.versions.setdefault(key, [(0, None)])
            known.append((index, value[0] if value is not None else None))

    def _recalled(self, command: ResultRecall, id: int) -> None:
        """Check a value recalled from the archive, which may differ only in its ID."""
        found, value = self.machine[ResultMachine].find(command.key), self.values.get(command.key)
        self.recalls += 1
        if found is not None and found.id == id and value is not None:
            self.values[command.key] = (command.value, value[1], id)
            if command.value != value[0]:
                raise Violation("results match the log", f"{command} is not {value}")

    def _do(
        self, command: ToResults, id: int, touched: dict[bytes, None], answer: object
    ) -> object:
        """Apply a command to the model and return the expected response."""
        match command:
            case ResultPut(ttl_ms=0, key=key):
                touched[key] = None
                before = self.values.get(key)
                if before is not None and before[1] and command.unless_final:
                    return False
                self.values[key] = (command.value, command.final, id)
                self.stored.setdefault(key, []).append(command.value)
                return True
            case ResultDelete(key=key):
                touched[key] = None
                return self.values.pop(key, None) is not None
            case ResultIncrement(ttl_ms=0, key=key):
                touched[key] = None
                before = self.values.get(key)
                number = int(before[0] if before is not None else b"0") + command.by
                self.values[key] = (b"%d" % number, False, 0)
                self.stored.setdefault(key, []).append(b"%d" % number)
                return number
            case ChordPart():
                return self._part(command, id)
            case ChordGrow():
                return self._grow(command)
            case ChordEnd():
                chord = self.chords.setdefault(command.group, _Chord())
                if chord.claim is not None and chord.claim[0] != command.session:
                    if not isinstance(answer, Refuse):
                        raise Violation("one claim at a time", f"{command} ended {chord}")
                    return _ANY
                chord.claim, chord.ended = None, True
                return _ANY
            case _:
                return _ANY

    def _part(self, command: ChordPart, id: int) -> object:
        chord = self.chords.setdefault(command.group, _Chord())
        if chord.ended:
            return (chord.total, chord.total, False, True)
        chord.size = command.size
        if command.part not in chord.parts:
            chord.parts[command.part] = (command.index, id, command.value)
        asker = (command.session, command.part)
        if len(chord.parts) >= chord.total and chord.claim is None:
            chord.claim = asker
            self.claims += 1
        return (len(chord.parts), chord.total, chord.claim == asker, False)

    def _grow(self, command: ChordGrow) -> object:
        chord = self.chords.setdefault(command.group, _Chord())
        if chord.ended:
            return (chord.total, chord.total, False, True)
        chord.grown.add(command.part)
        return (len(chord.parts), chord.total or None, False, False)

    # --- client reads ---------------------------------------------------------------------

    def may_read(self, key: bytes, start: int, end: int) -> set[bytes | None]:
        """Return the values that a key had at any entry from `start` to `end`, inclusive."""
        found: set[bytes | None] = set()
        standing: bytes | None = None
        for index, value in self.versions.get(key, ()):
            if index > end:
                break
            if index <= start:
                standing = value
            else:
                found.add(value)
        return found | {standing}


_ANY = object()
