"""Use dogpile.cache with RaftMQ: four processes request a report, and only one computes it.

pip install 'raftmq[dogpile]'
python examples/cache/regions.py
"""

import os
import subprocess
import sys
import time

from dogpile.cache import make_region

from raftmq.dogpile_cache import SharedInvalidation

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)

region = make_region("reports")
region.configure(
    "raftmq",
    expiration_time=300,
    arguments={"url": URL, "name": "example regions"},
    region_invalidator=SharedInvalidation(region),
)


@region.cache_on_arguments()
def report(month: str) -> str:
    time.sleep(0.5)
    return f"{month}, computed at {time.time()} by {os.getpid()}"


def main() -> None:
    if len(sys.argv) > 1:
        print(report(sys.argv[1]))
        return
    region.invalidate()  # takes effect in all processes
    words = [sys.executable, __file__, "May"]
    others = [subprocess.Popen(words, stdout=subprocess.PIPE, text=True) for _ in range(3)]
    reports = {report("May"), *(other.communicate()[0].strip() for other in others)}
    print(f"4 processes computed {len(reports)} report")
    region.invalidate()
    print("recomputed after invalidation" if report("May") not in reports else "still cached")


if __name__ == "__main__":
    main()
