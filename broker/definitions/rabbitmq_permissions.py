"""Translates RabbitMQ user permissions to RaftMQ roles.

A user gets a role in a virtual host only if the configure, write and read patterns match all names.
If they match only some names or topics, any role would grant more access than the user had. The
import then grants none and reports the command that an operator can run to grant a role.
"""

from collections.abc import Iterable, Mapping
from shlex import quote
from typing import Any, Final, NamedTuple

_ALL_NAMES: Final = (".*", "^.*$", "^.*", ".*$")
_NO_NAMES: Final = ("", "^$")
_KINDS: Final = ("configure", "write", "read")


class UserVhost(NamedTuple):
    """A (user, virtual host) pair."""

    user: str
    vhost: str


class Permissions:
    """The `permissions` and `topic_permissions` sections of a definitions file."""

    def __init__(
        self, entries: Iterable[Mapping[str, Any]], topics: Iterable[Mapping[str, Any]], vhost: str
    ) -> None:
        """Classify the permissions, using `vhost` for entries that do not specify one."""
        self._whole: dict[UserVhost, None] = {}
        self._limited: dict[UserVhost, list[str]] = {}
        for entry in entries:
            place, patterns = _place(entry, vhost), _patterns(entry, _KINDS)
            if all(pattern in _ALL_NAMES for pattern in patterns.values()):
                self._whole[place] = None
            elif any(pattern not in _NO_NAMES for pattern in patterns.values()):
                self._limit(place, patterns)
        for entry in topics:
            place, patterns = _place(entry, vhost), _patterns(entry, _KINDS[1:])
            if any(pattern not in _ALL_NAMES for pattern in patterns.values()):
                self._limit(place, patterns, f" for topics of '{entry.get('exchange', '')}'")

    def _limit(self, place: UserVhost, patterns: Mapping[str, str], where: str = "") -> None:
        shown = ", ".join(f"{kind} '{pattern}'" for kind, pattern in patterns.items())
        self._limited.setdefault(place, []).append(shown + where)

    def vhosts_of(self, user: str) -> list[str]:
        """Return the virtual hosts in which the user has unrestricted permissions."""
        whole = self._whole.keys() - self._limited.keys()
        return sorted(each.vhost for each in whole if each.user == user)

    def untranslatable(self) -> Iterable[tuple[str, str]]:
        """Yield a description and a remedy for each permission that cannot be translated."""
        for (user, vhost), patterns in self._limited.items():
            what = f"permissions of user '{user}' in '{vhost}' ({'; '.join(patterns)})"
            grant = f"raftmq user grant {quote(user)} --vhost {quote(vhost)}"
            yield (
                what,
                f"roles cover a whole virtual host, so none was granted; to grant one, run {grant}",
            )


def _place(entry: Mapping[str, Any], vhost: str) -> UserVhost:
    return UserVhost(str(entry.get("user", "")), str(entry.get("vhost", vhost)))


def _patterns(entry: Mapping[str, Any], kinds: Iterable[str]) -> dict[str, str]:
    return {kind: str(entry.get(kind) or "") for kind in kinds}
