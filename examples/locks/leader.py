"""Elect a leader among several processes, with failover when the leader dies.

    python examples/locks/leader.py one &
    python examples/locks/leader.py two &

If you kill the leader, the other process takes over when the two-second lease expires. An optional
second argument limits the number of rounds.
"""

import os
import sys
import time

from raftmq import Client, Leadership
from raftmq.errors import LockLost

URL = os.environ.get(
    "RAFTMQ_URL", "raftmq://127.0.0.1:7650//;raftmq://127.0.0.1:7651//;raftmq://127.0.0.1:7652//"
)
TTL_S = 2.0
ROUND_S = 0.2


def lead(leadership: Leadership, rounds: int) -> None:
    for number in range(rounds):
        token = leadership.check()  # check before each external side effect
        print(f"round {number} with token {token}", flush=True)
        time.sleep(ROUND_S)


def main() -> None:
    who = sys.argv[1]
    rounds = int(sys.argv[2]) if len(sys.argv) > 2 else sys.maxsize
    with Client(URL, name=f"candidate {who}") as client:
        election = client.election("example-leader", ttl=TTL_S, note=who)
        while True:
            print(f"{who} is waiting; the leader is {election.leader()}", flush=True)
            try:
                with election.campaign() as leadership:
                    print(f"{who} is the leader", flush=True)
                    lead(leadership, rounds)
                    return
            except LockLost as error:
                print(f"{who} lost the leadership: {error}", flush=True)


if __name__ == "__main__":
    main()
