# Runs the tests for every pull request and push to main. The release workflows call it too.
name: test
on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 75
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests check out the released commits
      - uses: actions/setup-python@v6
        with:
          # The last version is the default; `make test-lowest` uses python3.10.
          python-version: |
            3.10
            3.11
      - run: sudo apt-get update
      - run: .ci/run
