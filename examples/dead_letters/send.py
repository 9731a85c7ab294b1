"""Declare the dead-letter queue, then send some orders."""

import sys

from examples.dead_letters.tasks import declare_dead_letters, order


def main(count: int) -> None:
    declare_dead_letters()
    for number in range(count):
        order.delay(number)
    print(f"{count} orders were sent")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 3)
