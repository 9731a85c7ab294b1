"""Stores text as salted hashes of its words, so that a search can find what it cannot display.

    text      ('Ann@example.org', 7)
    skeleton  ('W@W.W', W)
    hashes    6 bytes for each of ann, example, org and 7

A search hashes its own words, and puts those that the text has back into the skeleton. The usual
matching then runs on the result, so it has the same rules as for a plain text. That works because
the text is split wherever a `Phrase` can start or end.

The salt is stored with the hashes, because they must stay searchable after a restore. It prevents
precomputed tables, but not the guessing of short words by someone who has the stored data.
"""

import re
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from hashlib import blake2s
from typing import Final

import msgspec

from broker.text.phrases import ESCAPED_LETTERS, GENERATED, LETTER

HASH_BYTES: Final = 6
"""With 500 million stored words, two erasures of one word in a million match a wrong run."""
SALT_BYTES: Final = 8
CACHED_WORDS_MAX: Final = 4096

# The text is lowercase, so uppercase letters are free to mark places in the skeleton.
_WORD: Final = "W"
_SYMBOL: Final = "S"
_IDEOGRAPH: Final = "I"  #: also an escape, which likewise can be a part of an address
_GENERATED_EDGE: Final = "G"
_UNKNOWN: Final = {_WORD: "\u0294", _SYMBOL: "\ufffc", _IDEOGRAPH: "\u3007"}
"""The characters that stand for the tokens that a search does not know."""
_CONTEXT: Final = ("2b", "d", "l", "o", "\u2019")
"""The tokens by which `Phrase` recognizes that an address is the end of a longer one."""

_ASCII_WORDS: Final = re.compile(r"([a-z0-9]+)")
_TOKENS: Final = re.compile(
    r"((?<=%)[0-9a-f]{2}|(?<=\\)(?:[nrt]|x[0-9a-f]{2}|u[0-9a-f]{4})"
    rf"|(?!{LETTER})[^\0\t-\r -~])"
    rf"|((?:{LETTER}+|\\?(?:{'|'.join(ESCAPED_LETTERS)}))+)"
)
"""Matches a symbol, which is an escape or a character that `Phrase` finds anywhere, or a word."""
_GENERATED_WORDS: Final = re.compile(
    rf"(?<!{LETTER})(?<![%\\])((?:{GENERATED.pattern}){LETTER}*)(?!{LETTER}|[%\\])"
)
_MAY_BE_GENERATED: Final = re.compile(r"-[0-9a-f]{2,4}-")
_WHOLE_CHARS_MAX: Final = 2048
_PIECES: Final = re.compile(r".{1,128}[^ \n]*", re.DOTALL)
"""Cuts a string before whitespace, which no token contains or looks across."""
_MARKS: Final = re.compile(f"([{_WORD}{_SYMBOL}{_IDEOGRAPH}])")


class HashedText(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    salt: bytes
    skeleton: str  #: ASCII punctuation and whitespace, with a mark for each token
    hashes: bytes
    is_partial: bool = False  #: the call has arguments that are neither here nor in `whole`
    whole: bytes = b""
    """For truncated arguments, the encoded `HashedText` of all their values, from the worker.

    Only erasure reads it, so it adds nothing to the summary of a block.
    """

    def split_hashes(self) -> list[bytes]:
        hashes = self.hashes
        return [hashes[at : at + HASH_BYTES] for at in range(0, len(hashes), HASH_BYTES)]


_encode: Final = msgspec.msgpack.Encoder().encode
decode_hashed_text: Final = msgspec.msgpack.Decoder(HashedText).decode


def validated_hashed_text(data: bytes) -> HashedText | None:
    """Decode a client's `HashedText`. Return None if a search could not read it."""
    try:
        text = decode_hashed_text(data)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
    tokens = sum(map(text.skeleton.count, _UNKNOWN))
    is_valid = len(text.salt) == SALT_BYTES and len(text.hashes) == tokens * HASH_BYTES
    return HashedText(text.salt, text.skeleton, text.hashes, text.is_partial) if is_valid else None


def _split(text: str) -> tuple[str, list[str]]:
    """Return the skeleton and the tokens of a lowercase text."""
    if (
        text.isascii()
        and "%" not in text
        and "\\" not in text
        and text.replace("\n", "").isprintable()
    ):
        parts = _ASCII_WORDS.split(text)
        return _WORD.join(parts[::2]), parts[1::2]
    if len(text) > _WHOLE_CHARS_MAX and len(pieces := _PIECES.findall(text)) > 1:
        # Most pieces of a long text are plain ASCII, which is split five times as fast.
        split = [_split(piece) for piece in pieces]
        return "".join(each for each, _ in split), [t for _, tokens in split for t in tokens]
    parts = _TOKENS.split(text)
    symbols, words = parts[1::3], parts[2::3]
    tokens = [symbol or word for symbol, word in zip(symbols, words, strict=True)]
    parts[1::3] = [(_IDEOGRAPH if s.isalnum() else _SYMBOL) if s else _WORD for s in symbols]
    del parts[2::3]
    return "".join(parts), tokens


def _hash(salt: bytes, token: str) -> bytes:
    return blake2s(salt + token.encode(errors="surrogatepass")).digest()[:HASH_BYTES]


class TextHasher:
    """Hashes texts with one salt, which is derived from `seed`."""

    def __init__(self, seed: bytes) -> None:
        self._salt = salt = blake2s(seed, digest_size=SALT_BYTES).digest()
        self._hash = lru_cache(CACHED_WORDS_MAX)(partial(_hash, salt))

    def encode(self, text: str, *, is_partial: bool = False, whole: bytes = b"") -> bytes:
        """Return the encoded `HashedText` of a string."""
        text = text.lower()
        pieces = _GENERATED_WORDS.split(text) if _MAY_BE_GENERATED.search(text) else [text]
        skeletons: list[str] = []
        hashes: list[bytes] = []
        for piece in pieces:
            skeleton, tokens = _split(piece)
            skeletons.append(skeleton)
            hashes += map(self._hash, tokens)
        skeleton = _GENERATED_EDGE.join(skeletons)
        return _encode(HashedText(self._salt, skeleton, b"".join(hashes), is_partial, whole))


class HashedSearch:
    """Looks for any of several lowercase strings in hashed texts."""

    def __init__(self, strings: Iterable[str]) -> None:
        # In the text, a preceding character may have turned the string's start into an escape.
        variants = (prefix + each for each in strings for prefix in ("", "\\", "%"))
        self._variants = {frozenset(_split(each)[1]) for each in variants}
        self._salted: dict[bytes, tuple[list[list[bytes]], dict[bytes, str]]] = {}

    def _with_salt(self, salt: bytes) -> tuple[list[list[bytes]], dict[bytes, str]]:
        """Return the hashes of each variant, and the known tokens by hash."""
        if (found := self._salted.get(salt)) is None:
            variants = [[_hash(salt, token) for token in each] for each in self._variants]
            known = {_hash(salt, token): token for token in set(_CONTEXT).union(*self._variants)}
            found = self._salted[salt] = variants, known
        return found

    def may_be_in(self, salt: bytes, has: Callable[[bytes], bool]) -> bool:
        """Return whether `has` is true for all hashes of one of the strings."""
        return any(all(map(has, hashes)) for hashes in self._with_salt(salt)[0])

    def reveal(self, text: HashedText, *, with_generated: bool = True) -> str:
        """Return the text with the tokens of the strings, and placeholders for most others.

        Args:
            with_generated: If false, UUIDs and timestamps are replaced as a whole.
        """
        known = self._with_salt(text.salt)[1]
        parts = _MARKS.split(text.skeleton)
        marked = zip(text.split_hashes(), parts[1::2], strict=True)
        parts[1::2] = [known.get(each, _UNKNOWN[mark]) for each, mark in marked]
        pieces = "".join(parts).split(_GENERATED_EDGE)
        return "".join(pieces) if with_generated else _UNKNOWN[_WORD].join(pieces[::2])
