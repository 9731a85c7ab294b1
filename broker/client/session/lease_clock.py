"""The clock used for leases: monotonic, and still running while the machine is suspended."""

import time

if hasattr(time, "CLOCK_BOOTTIME"):

    def lease_clock() -> int:
        """Return the milliseconds since an arbitrary epoch, including time spent suspended."""
        return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000

else:

    def lease_clock() -> int:
        """Return the milliseconds since an arbitrary epoch.

        This fallback clock may stop during suspend, so a lock holder may not notice that its lease
        has expired. Only the fencing token protects against such a holder.
        """
        return time.monotonic_ns() // 1_000_000
