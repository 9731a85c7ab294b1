"""Reads and decodes text files in the encodings that common editors and shells produce."""

import codecs
import os
import sys
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Final

from broker.errors import ConfigError

SETTINGS_BYTES_MAX: Final = 1 << 20
"""Maximum size of a file with settings, a URL or a password."""

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # starts with the UTF-16 BOM, so it is checked first
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def expand_home(path: str) -> str:
    """Expand a leading `~/`, which the shell doesn't do inside a URL or a `.env` file."""
    if path.startswith("~/") and not os.path.exists(path):
        return os.path.expanduser(path)
    return path


def read_limited(path: Path | None, bytes_max: int = SETTINGS_BYTES_MAX) -> bytes:
    """Read a file, or standard input for None. Raise `ConfigError` if it exceeds `bytes_max`."""
    with nullcontext(sys.stdin.buffer) if path is None else path.open("rb") as file:
        data = file.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise ConfigError(
            f"{path or 'standard input'} is too large; the limit is {bytes_max:,} bytes"
        )
    return data


def decode_text(path: Path, data: bytes) -> str:
    """Decode a file's bytes, detecting its encoding. Invalid UTF-8 bytes become surrogates.

    Raise `ConfigError` if the file is binary.
    """
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return data.decode(encoding, "replace").removeprefix("\ufeff")
    if data[1:2] == b"\0":
        return data.decode("utf-16-le", "replace")
    if data[:1] == b"\0":
        return data.decode("utf-16-be", "replace")
    if b"\0" in data:
        raise ConfigError(f"{path} is not a text file: save it as UTF-8 text")
    return data.decode("utf-8", "surrogateescape")


def as_utf_8(data: bytes) -> bytes:
    """Convert data that has a BOM or is UTF-16 to plain UTF-8. Return other data unchanged."""
    if data[:1] in (b"\xef", b"\xfe", b"\xff") or b"\0" in data[:2]:
        with suppress(ConfigError):
            return decode_text(Path(), data).encode("utf-8", "surrogateescape")
    return data
