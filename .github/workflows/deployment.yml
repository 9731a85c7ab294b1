# Tests the Compose files and the Helm chart in real containers. The release workflows call it.
# The runner provides Docker, Compose, kind, kubectl, Helm and OpenSSL.
name: deployment
on:
  workflow_call:
  workflow_dispatch:
permissions:
  contents: read
jobs:
  containers:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the previous release's image comes from its commit
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: sudo apt-get update # the test downloads the Prometheus package
      - run: docker pull python:3.15-slim
      - run: make test-containers BASE_IMAGE=python:3.15-slim
  kubernetes:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the previous release's chart and image come from its commit
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: docker build -f deploy/Dockerfile -t raftmq:test .
      - run: git archive "$(tail -n 1 tests/upgrade/releases.txt)" | docker build -f deploy/Dockerfile -t raftmq:previous -
      - run: kind create cluster --wait 5m
      - run: kind load docker-image raftmq:test raftmq:previous
      - run: make test-kubernetes CONTEXT=kind-kind IMAGE=raftmq:test PREVIOUS_IMAGE=raftmq:previous
