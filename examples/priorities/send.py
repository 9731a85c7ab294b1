"""Send low-priority tasks first and high-priority tasks last."""

from examples.priorities.tasks import handle


def main() -> None:
    for priority in (0, 5, 9):
        for number in range(3):
            handle.apply_async((f"priority {priority}, number {number}",), priority=priority)
    print("9 tasks are waiting; the urgent ones were sent last and run first")


if __name__ == "__main__":
    main()
