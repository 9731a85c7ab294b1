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
        stages: [test, integration, peers, lint imports types site browser]
    env:
      PYTHON: python3.15
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the upgrade tests check out the released commits
      - uses: actions/setup-python@v7
        with:
          python-version: | # the last is the default; an upgrade test needs the first
            3.12
            3.15
      - run: sudo apt-get update
      - run: .ci/run ${{ matrix.stages }}
