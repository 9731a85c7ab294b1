"""The wall clock, in the unit of the protocol."""

import time


def now_ms() -> int:
    return int(time.time() * 1000)
