"""`raftmq node` that prints its threads and the number of engines in its memory on SIGUSR1."""

import gc
import signal
import threading

from broker.cli import main
from broker.server.engine import Engine


def print_engines(*_: object) -> None:
    for thread in set(threading.enumerate()) - {threading.main_thread()}:
        print(f"thread {thread.native_id} is {thread.name}")
    gc.unfreeze()  # frozen objects are not listed
    print(f"engines in memory: {sum(type(each) is Engine for each in gc.get_objects())}")


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, print_engines)
    main()
