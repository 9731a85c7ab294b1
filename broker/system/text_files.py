"""Reads text files wherever they are, and however editors and shells save them."""

from __future__ import annotations

import codecs
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from broker.errors import ConfigError

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # begins like the mark of UTF-16
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def expanded(path: str) -> str:
    """The path with the home directory in place of `~`: no shell looks into a URL or `.env`."""
    if path.startswith("~/") and not os.path.exists(path):
        return os.path.expanduser(path)
    return path


def decoded(path: Path, data: bytes) -> str:
    """The text of a file. Bytes that are none stay as surrogates.

    Raise `ConfigError` when the file has no text.
    """
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return data.decode(encoding, "replace").removeprefix("\ufeff")
    if data[1:2] == b"\0":
        return data.decode("utf-16-le", "replace")
    if data[:1] == b"\0":
        return data.decode("utf-16-be", "replace")
    if b"\0" in data:
        raise ConfigError(f"{path} is not a text file: save it as text, in UTF-8")
    return data.decode("utf-8", "surrogateescape")


def as_utf_8(data: bytes) -> bytes:
    """The same text in UTF-8 without a mark, if it begins with a mark or is in UTF-16."""
    if data[:1] in (b"\xef", b"\xfe", b"\xff") or b"\0" in data[:2]:
        with suppress(ConfigError):
            return decoded(Path(), data).encode("utf-8", "surrogateescape")
    return data
