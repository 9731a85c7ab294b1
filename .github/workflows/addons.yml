# Tests workers with Celery's add-ons every week, to notice a change in either before its release.
name: addons
on:
  schedule:
    - cron: "23 4 * * 1"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  addons:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        celery: ["5.7", "main"]
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: make addon-suite PYTHON=python3.15 CELERY=${{ matrix.celery }}
