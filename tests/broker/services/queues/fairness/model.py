"""Reference model of a queue with fairness keys, built from lists and linear searches.

The model shares only the commands with the state machine. It keeps every key and task start
indefinitely and recounts the running tasks for each decision.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from fractions import Fraction

from broker.wire.key_limits import NO_LIMITS, KeyLimits, Rate
from broker.wire.keys import DEFAULT_KEY_SETTINGS, KeySettings

ENDINGS = None
"""Pseudo-key for messages that are delivered only for finalization."""


@dataclass
class RateSlot:
    """One task start counted against one rate limit."""

    key: str | None  #: None for the queue's own rate limit
    from_ms: int | None = None  #: start of the window; None until the task starts


@dataclass
class Message:
    id: int
    key: str
    priority: int
    due_ms: int | None = None
    expires_ms: int | None = None
    count: int = 0
    is_ending: bool = False
    is_revoked: bool = False  #: dropped instead of requeued
    session: int = 0  #: session that holds the delivery
    has_begun: bool = False  #: no longer counts toward its consumer's window
    token: int = 0
    runs_as: str | None = ENDINGS
    turn_before: int = 0
    places: list[RateSlot] = field(default_factory=list)

    @property
    def lane(self) -> str | None:
        return ENDINGS if self.is_ending else self.key


class Model:
    """Model of one queue, whose consumers are sessions with a prefetch window."""

    def __init__(self) -> None:
        self.now = self.index = self.clock = 0
        self.limits = NO_LIMITS
        self.ready: list[Message] = []
        self.scheduled: list[Message] = []
        self.out: list[Message] = []
        self.windows: dict[int, int] = {}
        self.line: list[int] = []  #: sessions with free capacity, in delivery order
        self.places: list[RateSlot] = []
        self.settings: dict[str | None, KeySettings] = defaultdict(lambda: DEFAULT_KEY_SETTINGS)
        self.held: dict[str, int] = defaultdict(int)
        self.turns: dict[str | None, int] = defaultdict(int)
        self.delivered: list[tuple[int, int, int, bool]] = []  #: (session, id, count, is_ending)

    # --- scheduling rules -----------------------------------------------------------------

    def running(self, key: str | None) -> int:
        return sum(each.runs_as == key for each in self.out)

    def rate(self, key: str | None) -> Rate | None:
        """Return the rate limit of `key`, or of the queue if `key` is None."""
        if key is None:
            return self.limits.rate
        return self.settings[key].rate or self.limits.rate_per_key

    def _counts(self, place: RateSlot) -> bool:
        rate = self.rate(place.key)
        window_ms = rate.window_ms if rate else 0
        return place.from_ms is None or place.from_ms + window_ms > self.now

    def may_run(self, key: str | None) -> bool:
        if key is ENDINGS:
            return True
        at_work = sum(each.runs_as is not ENDINGS for each in self.out)
        most = self.settings[key].running or self.limits.running_per_key
        if at_work >= (self.limits.running or 10**9) or self.running(key) >= (most or 10**9):
            return False
        for whose in (key, None):
            taken = sum(each.key == whose and self._counts(each) for each in self.places)
            if (rate := self.rate(whose)) is not None and taken >= rate.starts:
                return False
        return self.held[key] <= self.now

    def first(self) -> Message | None:
        def order(message: Message) -> tuple[int, Fraction, int, int]:
            key = message.lane
            load = Fraction(self.running(key), self.settings[key].weight)
            return -message.priority, load, self.turns[key], message.id

        free = [each for each in self.ready if self.may_run(each.lane)]
        return min(free, key=order, default=None)

    def _wait_from_now(self, key: str | None) -> None:
        self.clock += 1
        self.turns[key] = self.clock

    def make_ready(self, message: Message) -> None:
        key = message.lane
        if not self.running(key) and all(each.lane != key for each in self.ready):
            self._wait_from_now(key)
        self.ready.append(message)

    def hand_out(self, message: Message, session: int) -> None:
        self.ready.remove(message)
        self.out.append(message)
        key = message.runs_as = message.lane
        message.session, message.token, message.turn_before = session, self.index, self.turns[key]
        message.count += 1
        self._wait_from_now(key)
        whose = [] if key is ENDINGS else [each for each in (key, None) if self.rate(each)]
        message.places = [RateSlot(each) for each in whose]
        self.places += message.places

    def _has_room(self, session: int) -> bool:
        held = sum(each.session == session and not each.has_begun for each in self.out)
        return held < self.windows.get(session, 0)

    def line_up(self, session: int) -> None:
        if self._has_room(session) and session not in self.line:
            self.line.append(session)

    def deliver(self) -> None:
        while self.line and (message := self.first()) is not None:
            session = self.line.pop(0)
            self.hand_out(message, session)
            self.delivered.append((session, message.id, message.count, message.is_ending))
            self.line_up(session)

    # --- events ---------------------------------------------------------------------------

    def pass_time(self, now: int) -> None:
        self.now = now
        due = [each for each in self.scheduled if (each.due_ms or 0) <= now]
        for message in sorted(due, key=lambda each: (-each.priority, each.id)):
            self.scheduled.remove(message)
            is_alone = self.first() is None
            self.make_ready(message)
            if is_alone:
                self.deliver()
        self.ready = [each for each in self.ready if (each.expires_ms or now + 1) > now]
        self.deliver()

    def start(self, message: Message) -> None:
        for place in message.places:
            if place.from_ms is None:
                place.from_ms = self.now + self.limits.margin_ms(self.rate(place.key))

    def end(self, message: Message) -> None:
        self.out.remove(message)
        self._wait_from_now(message.runs_as)
        for place in message.places:
            place.from_ms = min(place.from_ms or self.now, self.now)
        message.has_begun = False
        self.line_up(message.session)

    def undo(self, message: Message) -> None:
        key = message.runs_as
        turn = min(self.turns[key], message.turn_before)
        unused = [each for each in message.places if each.from_ms is None]
        self.places = [each for each in self.places if all(each is not one for one in unused)]
        self.end(message)
        self.turns[key] = turn

    def put_back(self, message: Message) -> None:
        """Requeue a message that is still in `out`, unless it is revoked or expired."""
        if not message.is_revoked and (message.expires_ms or self.now + 1) > self.now:
            self.make_ready(message)

    def change(self, limits: KeyLimits, key: str, settings: KeySettings) -> None:
        """Change the limits; starts that have lapsed do not count again in a longer window."""
        self.places = [each for each in self.places if self._counts(each)]
        self.limits, self.settings[key] = limits, settings
