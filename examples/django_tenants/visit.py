"""Simulate requests from two tenants in quick succession."""

import os
import time
from typing import Any

import django
from django.test import Client


def post(tenant: str, path: str, **form: str) -> None:
    response: Any = Client(HTTP_HOST=f"{tenant}.localhost").post(path, form)
    print(f"{tenant}: {response.content.decode()}")


def main() -> None:
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "examples.django_tenants.settings")
    django.setup()
    post("acme", "/newsletter")
    time.sleep(1)
    post("globex", "/reset-password")
    post("globex", "/contact")
    for article in ("tea", "coffee", "caviar", "cocoa"):
        post("globex", "/orders", article=article)
    post("globex", "/report", timezone="Asia/Tokyo")


if __name__ == "__main__":
    main()
