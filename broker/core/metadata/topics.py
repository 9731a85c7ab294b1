"""Matches routing keys against the patterns of topic bindings.

A routing key is a sequence of words separated by dots; the empty key has no words. In a pattern,
`*` matches exactly one word and `#` matches zero or more words.
"""

type Words = tuple[str, ...]


def words_of(key: str) -> Words:
    """Split a key or a pattern into words for `matches`."""
    return tuple(key.split(".")) if key else ()


def matches(pattern: Words, key: Words) -> bool:
    """Return whether a pattern matches the whole key, in at most len(pattern) * len(key) steps.

    On a mismatch, only the most recent `#` backtracks, because it can consume any words that an
    earlier `#` could. This keeps patterns with many `#` wildcards fast.
    """
    at = word = 0
    retry_at = retry_word = -1
    while word < len(key):
        if at < len(pattern) and pattern[at] == "#":
            retry_at, retry_word = at, word
            at += 1
        elif at < len(pattern) and pattern[at] in ("*", key[word]):
            at += 1
            word += 1
        elif retry_at >= 0:
            retry_word += 1
            at, word = retry_at + 1, retry_word
        else:
            return False
    return all(part == "#" for part in pattern[at:])
