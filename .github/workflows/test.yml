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
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        python: ["3.10", "3.15"] # the oldest and the newest that setup.cfg lists
        stages: [test, integration, peers]
        # These do not depend on the job's Python, or choose their own.
        include:
          - { python: "3.15", stages: lint imports types site browser }
          - { python: "3.15", stages: lowest newest }
    env:
      PYTHON: python${{ matrix.python }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests check out the released commits
      - uses: actions/setup-python@v6
        with:
          # `make test-lowest` always uses python3.10.
          python-version: |
            3.10
            ${{ matrix.python }}
      - run: sudo apt-get update
      - run: .ci/run ${{ matrix.stages }}
