"""Schedule two tasks, due in seven seconds and tomorrow, then look up and revoke the second."""

from examples.eta.tasks import URL, remind
from raftmq import Client

DAY_S = 86_400


def main() -> None:
    remind.apply_async(("Ada",), countdown=7)
    tomorrow = remind.apply_async(("Grace",), countdown=DAY_S)

    with Client(URL) as client:
        for found in client.find_tasks([tomorrow.id])[tomorrow.id]:
            print(f"the task for tomorrow is {found.state} in queue {found.queue}")

        # This removes the task from the broker even if no worker is running, as does `celery
        # control revoke`.
        tomorrow.revoke()
        left = client.find_tasks([tomorrow.id])[tomorrow.id]
    print(f"revoked; {len(left)} are left")


if __name__ == "__main__":
    main()
