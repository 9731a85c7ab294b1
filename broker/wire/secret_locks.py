"""Recognizes lock names that contain secret arguments of a singleton task or a memoized function.

Such a name is hidden where it is displayed, and never replaced, because clients of all versions
must derive the same name to exclude each other. It is displayed as a holder's fencing token, since
a digest would reveal a weak password.
"""

import re
from collections.abc import Iterable
from typing import Final

from broker.text.redaction import MASK
from broker.text.secret_arguments import DEFAULT_SECRET_NAMES, SecretNames
from broker.wire.locks import LockView

SECRET_NOTE: Final = " (secret key)"
"""The end of a holder's note if the name is secret by the application's own rules."""
HIDDEN: Final = f"{MASK}#"
"""The start of a hidden name, which a fencing token follows."""

_ARGUMENT: Final = re.compile(r"[(,](\w+)=")


def is_secret(
    domain: str, name: str, notes: Iterable[str] = (), names: SecretNames = DEFAULT_SECRET_NAMES
) -> bool:
    """Return whether a lock's name must be hidden. Names derived from calls have a domain."""
    return bool(domain) and (
        any(note.endswith(SECRET_NOTE) for note in notes)
        or any(map(names.matches, _ARGUMENT.findall(name)))
        or names.mask_named(name) != name
    )


def masked_name(domain: str, name: str, notes: Iterable[str] = ()) -> str:
    """Return a lock's name, or a mask if it is secret."""
    return MASK if is_secret(domain, name, notes) else name


def displayed_name(lock: LockView) -> str:
    """Return a lock's name or, if it is secret, a substitute that identifies the lock."""
    if not is_secret(lock.domain, lock.name, (each.note for each in lock.holders)):
        return lock.name
    return hidden_name(lock)


def hidden_name(lock: LockView) -> str:
    """Return the substitute for a lock's name."""
    return f"{HIDDEN}{lock.holders[0].token if lock.holders else 0}"
