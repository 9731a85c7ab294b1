"""Invalidate the cached price for all workers, then send eight orders."""

from examples.cache.tasks import order, price


def main() -> None:
    price.forget("tea")
    for count in range(1, 9):
        order.delay("tea", count)
    print("8 orders are on disk")


if __name__ == "__main__":
    main()
