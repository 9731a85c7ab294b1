"""Shell quoting for the commands that hints suggest, so that they can be pasted safely."""

import shlex
import unicodedata
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_ESCAPES: Final = {"\t": r"\t", "\n": r"\n", "\r": r"\r", "\\": r"\\", "'": r"\'"}
_cluster_options: ContextVar[Mapping[str, str]] = ContextVar("cluster_options")
program: ContextVar[str] = ContextVar("program", default="raftmq")
"""The words that start a suggested command."""


@contextmanager
def targeting(options: Mapping[str, str]) -> Iterator[None]:
    """Add options such as `--context` to every command that is suggested inside this block.

    Without these options, a pasted command would act on the default cluster and virtual host.
    """
    with _cluster_options.set(options):
        yield


def quoted(word: str) -> str:
    """Return a string as one shell word that is safe to print in a terminal.

    Control characters are escaped in `$'...'`, which bash, zsh and ksh expand.
    """
    if not all(map(_is_displayable, word)):
        return f"$'{''.join(map(_escape, word))}'"
    if "'" in word and not set(word) & set('"$`\\!'):
        return f'"{word}"'
    # zsh expands a word that starts with `=` to the path of a program.
    return f"'{word}'" if word.startswith("=") and shlex.quote(word) == word else shlex.quote(word)


def command_line(command: str, *arguments: str, **options: str) -> str:
    """Return a `raftmq` command with quoted arguments and options. Empty options are omitted."""
    options |= _cluster_options.get({})
    values = [quoted(argument) for argument in arguments]
    flags = [
        f"--{name.replace('_', '-')} {quoted(value)}" for name, value in options.items() if value
    ]
    if any(argument.startswith("-") for argument in arguments):
        return " ".join([program.get(), command, *flags, "--", *values])
    return " ".join([program.get(), command, *values, *flags])


def _is_displayable(character: str) -> bool:
    # Python does not count spaces such as U+00A0 as printable, but terminals show them.
    return character.isprintable() or unicodedata.category(character) == "Zs"


def _escape(character: str) -> str:
    if character in _ESCAPES:
        return _ESCAPES[character]
    if _is_displayable(character):
        return character
    # Use byte escapes, because the meaning of `\u` depends on the locale and the shell version.
    errors = "surrogateescape" if "\udc80" <= character <= "\udcff" else "surrogatepass"
    return "".join(f"\\x{byte:02x}" for byte in character.encode("utf-8", errors))
