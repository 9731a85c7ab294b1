"""Normalization of equivalent states. Only the order of log indexes and numbers matters."""

from functools import lru_cache

from tests.broker.services.cache.coherence.world import (
    KeyNotice,
    Notification,
    Session,
    SessionRecord,
    World,
)

KNOWN_MAX = 1 << 16
"""Size of the per-session caches, which help because most steps change at most one session."""


def normalize(world: World) -> World:
    """Return the equivalent state with the smallest log indexes and invalidation numbers."""
    both = [_rank_numbers(*each) for each in zip(world.guests, world.sessions, strict=True)]
    guests, sessions = zip(*both, strict=True)
    return _rank_indexes(world._replace(guests=guests, sessions=sessions))


def _rank_indexes(world: World) -> World:
    """Replace each log index with its rank."""
    found = {0, world.applied, *(call.as_of for call in world.calls)}
    if world.past is not None:
        found.add(world.past.applied)
    found.update(*map(_entries, world.sessions))
    if len(found) > max(found):
        return world
    rank = {as_of: place for place, as_of in enumerate(sorted(found))}
    return world._replace(
        applied=rank[world.applied],
        past=world.past and world.past._replace(applied=rank[world.past.applied]),
        calls=tuple(call._replace(as_of=rank[call.as_of]) for call in world.calls),
        sessions=tuple(
            session._replace(
                told=tuple(told._replace(as_of=rank[told.as_of]) for told in session.told),
                renewed=tuple(told._replace(as_of=rank[told.as_of]) for told in session.renewed),
                held=tuple(
                    held._replace(
                        void=rank[held.void],
                        since=rank[held.since],
                        returns=tuple(
                            back._replace(as_of=rank[back.as_of]) for back in held.returns
                        ),
                    )
                    for held in session.held
                ),
            )
            for session in world.sessions
        ),
    )


@lru_cache(KNOWN_MAX)
def _entries(session: Session) -> frozenset[int]:
    """Return the log indexes that `session` refers to."""
    found = {told.as_of for told in (*session.told, *session.renewed)}
    for held in session.held:
        found |= {held.void, held.since, *(back.as_of for back in held.returns)}
    return frozenset(found)


@lru_cache(KNOWN_MAX)
def _rank_numbers(guest: SessionRecord, session: Session) -> tuple[SessionRecord, Session]:
    """Replace each invalidation number with its rank, or reset them if none is pending."""
    if session.renewed:
        session = session._replace(renewed=tuple(map(_renewed, session.renewed)))
    if not guest.number:
        return guest, session
    said = [*session.told, *session.renewed]
    if not (guest.news or any(told.news for told in said)):
        return guest._replace(number=0), session._replace(seen=0, told=())
    found = {0, guest.number, session.seen, *(news.number for news in guest.news)}
    for told in said:
        found |= {told.number, *(news.number for news in told.news)}
    if len(found) > max(found):
        return guest, session
    rank = {number: place for place, number in enumerate(sorted(found))}

    def news_of(news: tuple[KeyNotice, ...]) -> tuple[KeyNotice, ...]:
        return tuple(each._replace(number=rank[each.number]) for each in news)

    def said_by(told: tuple[Notification, ...]) -> tuple[Notification, ...]:
        return tuple(
            each._replace(number=rank[each.number], news=news_of(each.news)) for each in told
        )

    return (
        guest._replace(number=rank[guest.number], news=news_of(guest.news)),
        session._replace(
            seen=rank[session.seen], told=said_by(session.told), renewed=said_by(session.renewed)
        ),
    )


def _renewed(told: Notification) -> Notification:
    """Reduce a renewal reply without invalidations to its lease status."""
    return told if told.news else told._replace(number=0, as_of=0)
