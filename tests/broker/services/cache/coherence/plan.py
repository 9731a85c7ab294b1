"""Scenarios for the model checker: session operations, faults and protocol rules."""

from enum import Enum, auto
from typing import NamedTuple


class Kind(Enum):
    """A kind of operation, which a session performs once, at any time."""

    READ = auto()  #: read from the directory; local reads are checked in every state
    HIT = auto()  #: read the local copy in several interruptible steps
    WRITE = auto()
    FLUSH = auto()  #: remove the key and its ownership
    CLAIM = auto()  #: request ownership
    CHANGE = auto()  #: change the owned value in memory
    SAVE = auto()  #: write the value back and keep ownership
    EVICT = auto()


class Operation(NamedTuple):
    """An operation that a session must perform."""

    session: int
    kind: Kind
    key: int = 0


def parse_operations(text: str) -> tuple[Operation, ...]:
    """Parse a list of operations such as "0 read, 1 write, 1 write b"."""
    found = []
    for part in text.split(", "):
        session, kind, *key = part.split()
        found.append(Operation(int(session), Kind[kind.upper()], "ab".index(key[0]) if key else 0))
    return tuple(found)


class Rule(Enum):
    """Protocol rules beyond the transition tables. Disabling any one causes a violation."""

    #: A dropped copy is marked invalid for the threads that already fetched it.
    DROPPED_COPIES_SAY_SO = auto()
    VOID_WHAT_IS_OLDER = auto()  #: A late reply from before an invalidation is not cached.
    #: A reply older than the session's own last write is not cached.
    READS_ARE_NOT_OLDER_THAN_WRITES = auto()
    #: A written value is cached only under the lease under which it was sent.
    WRITES_OF_THE_TERM = auto()
    WRITES_STAY_UNDER_WAY = auto()  #: A write stays pending even if its caller stops waiting.
    #: A later reader shares the reply to an earlier request only if it is cached.
    WHO_COMES_LATE_GETS_COPIES = auto()
    TERMS_ONLY_GROW = auto()  #: A late renewal reply from an earlier leader is ignored.
    READS_OF_THE_TERM = auto()  #: A read reply is valid only under a lease of the same term.
    CLAIMS_WAIT_FOR_RETURNS = auto()  #: A key is not claimed while its return is in transit.
    REPEATS_ARE_REMEMBERED = auto()  #: A duplicate write gets the reply of the original.
    #: A new leader waits for all sessions that may have untracked copies.
    NEW_LEADERS_WAIT = auto()
    #: It also waits for the writer, which may still read from the old leader.
    NEW_LEADERS_WAIT_FOR_WRITERS = auto()
    FENCES_HOLD = auto()  #: A lease is not renewed while its fence is proposed but not applied.
    #: A session's copy stays tracked while it writes or claims the key.
    WRITERS_STAY_NOTED = auto()
    #: An owner's copy stays tracked: it may have abandoned the claim and read the key.
    OWNERS_STAY_NOTED = auto()
    #: Ownership ended by a flush is logged, so the next leader can report it.
    ENDED_RIGHTS_ARE_IN_THE_LOG = auto()
    CROWDS_KEEP_NOTHING = auto()  #: Batched writes leave no copies.
    #: Writes are batched only if no copy exists, which a duplicate write would leave valid.
    CROWDS_FIND_NOTHING = auto()
    RENEWALS_TELL = auto()  #: A renewal reports what was invalidated while the lease was expired.


class Plan(NamedTuple):
    """A scenario: the operations to perform and the faults that may occur."""

    wishes: tuple[Operation, ...]
    lapsing: tuple[int, ...] = ()  #: sessions whose leases may expire at any time
    terms: int = 1  #: number of successive leaders
    early: bool = False  #: a lease may expire much earlier for the session than for the directory
    echoes: bool = False  #: notifications may be delivered again after they were handled
    repeats: bool = False  #: a write may be delivered again after it was applied
    batching: bool = False  #: waiting writes are batched
    renewals: int = 1  #: maximum number of renewal replies in transit to a session
    without: frozenset[Rule] = frozenset()

    @property
    def sessions(self) -> int:
        """Number of sessions."""
        return 1 + max(wish.session for wish in self.wishes)

    @property
    def keys(self) -> int:
        """Number of keys."""
        return 1 + max(wish.key for wish in self.wishes)
