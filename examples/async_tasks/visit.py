"""Request pages from the web service, without a server, and list them once they are stored."""

import sys

from fastapi.testclient import TestClient

from examples.async_tasks.tasks import app
from examples.async_tasks.web import api


def main(names: list[str]) -> None:
    with TestClient(api) as browser:
        responses = [browser.post(f"/pages/{name}").raise_for_status() for name in names]
        for response in responses:
            app.AsyncResult(response.json()["task_id"]).get(timeout=60)
        for name, page in sorted(browser.get("/pages").json().items()):
            print(f"{name}: status {page['status']}, {page['size']} bytes")


if __name__ == "__main__":
    main(sys.argv[1:])
