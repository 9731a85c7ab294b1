"""Send bookings for two customers, and request the same report three times."""

from examples.singleton.tasks import book, report


def main() -> None:
    for amount in range(3):
        for customer in ("Ada", "Grace"):
            book.delay(customer, amount)
    for _ in range(3):
        report.delay()
    print("6 bookings and 3 reports are on disk")


if __name__ == "__main__":
    main()
