"""Formats counts, sizes, times and untrusted strings for messages."""

from collections.abc import Mapping
from datetime import UTC, datetime


def printable(text: str) -> str:
    """Replace unprintable characters, so that application input cannot control the terminal."""
    return "".join(c if c.isprintable() else "?" for c in text)


def excerpt(text: str, most: int = 64) -> str:
    """Truncate untrusted text to `most` characters, and escape unprintable characters."""
    short = "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text[:most])
    return short if len(text) <= most else f"{short}..."


def process_text(pid: str, host: str) -> str:
    """Return a " (process PID on HOST)" suffix for a client, or "" if it reported neither."""
    if not (pid or host):
        return ""
    return f" (process {printable(pid) or '?'} on {printable(host) or '?'})"


def count_text(count: int, noun: str) -> str:
    """Format a count with its noun, such as "1 message" or "2,000 messages"."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"


def counted_names_text(counts: Mapping[str, int], most: int) -> str:
    """Format the first names with their counts, such as `1,200 pay, 3 mail, ...`."""
    names = [f"{count:,} {printable(name)}" for name, count in counts.items()]
    return ", ".join(names[:most]) + (", ..." if names[most:] else "")


def percent_text(share: float) -> str:
    """Format a share as a whole percentage, with "<1%" and ">99%" instead of 0% or 100%."""
    percent = f"{share:.0%}"
    if percent == "0%" and share > 0:
        return "<1%"
    return ">99%" if percent == "100%" and share < 1 else percent


_TIME_UNITS = (("day", 86_400), ("hour", 3600), ("minute", 60))


def _in_largest_unit(seconds: float) -> tuple[float, str]:
    """Convert to the largest unit that gives a value of at least 2, as the dashboard does."""
    fitting = ((seconds / size, unit[0]) for unit, size in _TIME_UNITS if seconds >= 2 * size)
    return next(fitting, (max(0, seconds), "s"))


def age_text(seconds: float | None) -> str:
    """Format an age or a remaining time, rounded down: 3s, 12m, 5h, 2d."""
    if seconds is None:
        return "-"
    number, unit = _in_largest_unit(seconds)
    return f"{int(number)}{unit}"


def duration_text(seconds: float) -> str:
    """Format a measured time, with tenths below 10: 0.4ms, 12ms, 2.1s, 95s, 12m, 3.5h."""
    number, unit = _in_largest_unit(seconds)
    if number < 0.9995:
        number, unit = 1000 * number, "ms"
    scale = 10 if number < 10 else 1
    return f"{int(number * scale + 0.5) / scale:g}{unit}"


def period_text(seconds: float) -> str:
    """Format a configured time exactly: 1 day, 36 hours, 1.5 seconds."""
    whole = ((seconds / size, unit) for unit, size in _TIME_UNITS if seconds and not seconds % size)
    count, unit = next(whole, (seconds, "second"))
    return f"1 {unit}" if count == 1 else f"{count:.12g} {unit}s"


def timestamp_text(unix_ms: int) -> str:
    """Format a Unix time in ms as a UTC date and time, or as a number if it is out of range."""
    try:
        time = datetime.fromtimestamp(unix_ms / 1000, UTC)
    except ValueError, OverflowError, OSError:
        return f"{unix_ms} ms"
    return time.strftime("%Y-%m-%d %H:%M:%S UTC")


def bytes_text(count: int) -> str:
    """Format a number of bytes for display, such as "1.5 GiB"."""
    units = (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("bytes", 0))
    unit, size = next((each for each in units if count >= each[1]), units[-1])
    return f"{count / (size or 1):.1f}".removesuffix(".0") + f" {unit}"
