"""Reads text files, which must be UTF-8."""

import os
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Final

from broker.errors import ConfigError

SETTINGS_BYTES_MAX: Final = 1 << 20
"""Maximum size of a file with settings, a URL or a password."""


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
    """Decode a file's bytes as UTF-8, with or without a byte order mark.

    Raise `ConfigError` for any other encoding. The message omits the contents, which may be secret.
    """
    try:
        text = data.decode("utf-8-sig")
        if "\0" not in text:  # UTF-16 without a byte order mark can be valid UTF-8
            return text
        line = text.count("\n", 0, text.index("\0")) + 1
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
    raise ConfigError(f"{path} line {line} is not UTF-8 text: save the file as UTF-8")
