"""Start the task and follow its progress. The optional argument is the number of pages."""

import sys
import time

from examples.resumable.tasks import add_up, app
from raftmq import task_state


def main(pages: int = 300) -> None:
    result = add_up.delay(pages)
    print(f"sent task {result.id}")
    while not result.ready():
        task = task_state(app, result.id)
        if task.progress is not None:
            print(f"{task.state}: page {task.progress.done} of {task.progress.total}")
        time.sleep(0.5)
    print(f"the sum is {result.get()}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
