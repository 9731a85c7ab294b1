"""Simulate requests from two tenants in quick succession."""

from __future__ import annotations

import os
import time

import django
from django.test import Client


def main() -> None:
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "examples.django_tenants.settings")
    django.setup()
    print("acme:", Client(HTTP_HOST="acme.localhost").post("/newsletter").content.decode())
    time.sleep(1)
    print("globex:", Client(HTTP_HOST="globex.localhost").post("/reset-password").content.decode())


if __name__ == "__main__":
    main()
