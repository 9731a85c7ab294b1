"""Run a chord and wait for its result."""

import sys

from celery import chord

from examples.chord.tasks import square, total

WAIT_S = 30


def main(count: int) -> None:
    result = chord(square.s(number) for number in range(count))(total.s())
    print(f"the sum of {count} squares is {result.get(timeout=WAIT_S)}")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 20)
