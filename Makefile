# On a fresh machine with only Python and make, every target first creates .venv.
# VENV=PATH selects another environment (as CI does), and PYTHON=python3.12 another interpreter.

PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
PACKAGES := raftlog broker kombu_transport
CODE := $(PACKAGES) $(wildcard tests examples deploy)
# Stops a run that hangs despite the per-test timeout.
TEST_LIMIT ?= 50m
LIMITED := timeout --foreground --kill-after=30s $(TEST_LIMIT)
# Number of test files that run in parallel: auto is two per core, and 0 runs them serially.
AT_ONCE ?= auto
PYTEST := -m pytest -q -n $(AT_ONCE) --dist loadfile --no-loadscope-reorder
# Tests that depend on wall-clock time run one at a time, after the others.
PYTEST_SERIAL := -m pytest -q
REGULAR := not long and not containers and not browser
QUICK := not slow and $(REGULAR)
TESTS ?= tests
LOWEST := $(VENV)/lowest
LOWEST_TESTS := tests/kombu_transport tests/broker/cli tests/broker/http/test_app.py \
	tests/broker/server/test_router_socket.py tests/broker/entry_points \
	tests/broker/backup tests/broker/definitions tests/broker/system \
	tests/broker/testing/test_changing_brokers.py
LOWEST_SLOW_TESTS := tests/kombu_transport/results/test_backend.py tests/kombu_transport/test_celery.py
OLDEST ?= python3.10
TEST_TOOLS := pytest pytest-timeout pytest-xdist hypothesis gevent psutil pyyaml time-machine
# The conformance matrix also starts workers with these versions.
OLDER_CELERY := 5.5 5.6
VENDOR := broker/page/vendor
SEEDS ?= 1-500
LEVEL ?= cluster
KILLS ?= 50
CHAOS_S ?= 600
# make mutants MUTANTS="reads vote_before_fsync" selects mutants, and JOBS=2 runs two at a time.
# SLICE=yes checks whether the simulation seeds of `make test` are enough to catch them.
MUTANTS ?=
SLICE ?=
JOBS ?= 1
CHAOS_RUNS := tasks combined locks cache
BENCHMARKS := report memory failover depth catch-up backup schedule results locks cache history \
	stored-schedules outbox paused-tasks slow-disk capacity crowd churn fleet deep-queue store overload
# Only from the command line, because some systems set NAME in the environment.
CHOSEN := $(if $(findstring command line,$(origin NAME)),$(NAME))

.DEFAULT_GOAL := help
.PHONY: help help-all chaos venv docs demo test test-lowest test-long matrix check lint types imports fast-tests sim walks mutants bench bench-report bench-memory bench-failover bench-depth bench-catch-up bench-backup bench-schedule bench-stored-schedules bench-outbox bench-paused-tasks bench-results bench-locks bench-cache bench-history bench-task-list bench-slow-disk bench-capacity bench-crowd bench-churn bench-fleet bench-deep-queue bench-store bench-overload chaos-locks chaos-cache chaos-tasks chaos-combined evidence peer-suites peer-slice application-suites test-containers test-page release image vendor format clean

help:
	@echo "make demo             run three nodes and a Celery worker, and kill a node"
	@echo "make check            formatting, lint, types, imports and the fast tests: about four minutes"
	@echo "make test             the whole test suite: about 30 minutes on two cores"
	@echo "make format           format the code"
	@echo "make docs             generate docs/reference from the help texts in the code"
	@echo "make sim SEEDS=1-500  simulate the cluster under faults"
	@echo "make mutants          insert known bugs, one at a time, and check that a test finds each"
	@echo "make chaos NAME=...   inject faults into real processes: $(CHAOS_RUNS)"
	@echo "make bench [NAME=...] measure throughput and latency, or run one benchmark"
	@echo "make help-all         list the benchmarks and the other targets"

help-all: help
	@echo
	@echo "Benchmarks: $(BENCHMARKS)"
	@echo "docs/reference/benchmarks.md describes them. NAME=report compares with Redis and RabbitMQ."
	@echo
	@echo "make test-lowest      the fast tests on the lowest versions that setup.cfg allows"
	@echo "make test-long        the tests that take minutes each"
	@echo "make test-page        the dashboard in Chromium, against real nodes"
	@echo "make test-containers  a cluster in containers; needs a container engine"
	@echo "make matrix CELLS=... the task lifecycle in every pool, backend and version of Celery"
	@echo "make walks            every order of events of locks and the cache protocol"
	@echo "make evidence         all kinds of faults, for HOURS= or MINUTES=8, into docs/internals/fault-injection.md"
	@echo "make peer-suites      the test suites of Kombu, Celery and Django, against a cluster"
	@echo "make peer-slice       the same, with five minutes of Celery's suite"
	@echo "make application-suites  the test suites of pretalx and Airflow"
	@echo "make release          build the wheel and the source archive twice, and test them"
	@echo "make image            build the image; needs Podman. IMAGE=NAME PUSH=yes"
	@echo "make vendor           download the dashboard's library again; needs npm"
	@echo "make clean            remove build results and caches, but not the environment"

venv: $(STAMP)

# HOME_PAGE=https://...: the repository's public URL, if `git remote` does not provide it.
release:
	$(PYTHON) deploy/release.py $(if $(HOME_PAGE),--home-page $(HOME_PAGE))

# IMAGE=registry.example.com/raftmq:0.2.0 sets the image name; PUSH=yes also pushes it.
image:
	deploy/build_image.sh $(if $(PUSH),--push) $(or $(IMAGE),raftmq:latest)

# Rebuilt whenever the dependencies change.
$(STAMP): setup.cfg setup.py pyproject.toml
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --upgrade pip
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable ".[dev]"
	for version in $(OLDER_CELERY); do \
		$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps --upgrade \
			--no-compile --target $(VENV)/celery-$$version "celery==$$version.*" "kombu==$$version.*" || exit; \
	done
	rm -rf raftmq.egg-info  # stale entry points from another installation would take precedence
	touch $@

demo: $(STAMP)
	$(BIN)/raftmq demo

check: lint types imports fast-tests

lint: $(STAMP)
	$(BIN)/ruff format --check $(CODE)
	$(BIN)/ruff check $(CODE)

types: $(STAMP)
	$(BIN)/mypy

imports: $(STAMP)
	$(BIN)/lint-imports --config setup.cfg

# Generates docs/reference and the monitoring files from the source.
docs: $(STAMP)
	$(BIN)/python -m tests.project.reference

fast-tests: $(STAMP)
	$(BIN)/python $(PYTEST) -m "$(QUICK) and not timing" \
		tests/raftlog tests/broker tests/project tests/mutants tests/chaos/histories tests/project/reference tests/upgrade

# pytest exits with 5 if it selects nothing, which happens if TESTS has no timing tests.
test: $(STAMP)
	$(LIMITED) $(BIN)/python $(PYTEST) -m "$(REGULAR) and not timing" --durations=20 $(TESTS)
	$(LIMITED) $(BIN)/python $(PYTEST_SERIAL) -m "$(REGULAR) and timing" --durations=10 $(TESTS) \
		|| test $$? -eq 5

# Tests the lowest supported versions of all dependencies, on Python 3.10 if it is installed.
# Those versions have wheels for Python up to 3.12.
test-lowest: $(STAMP)
	test -x $(LOWEST)/bin/python || $(OLDEST) -m venv $(LOWEST) 2>/dev/null || $(PYTHON) -m venv $(LOWEST)
	$(BIN)/python tests/support/lowest_versions.py django dogpile sqlalchemy > $(LOWEST)/versions.txt
	$(LOWEST)/bin/python -m pip install --quiet --disable-pip-version-check --editable . \
		--no-compile --requirement $(LOWEST)/versions.txt $(TEST_TOOLS)
	$(LOWEST)/bin/python $(PYTEST) -m "$(QUICK) and not timing" $(LOWEST_TESTS)
	$(LOWEST)/bin/python $(PYTEST) -n 2 -m "not timing" $(LOWEST_SLOW_TESTS)
	$(LOWEST)/bin/python $(PYTEST_SERIAL) -m "$(QUICK) and timing" $(LOWEST_TESTS)
	$(LOWEST)/bin/python $(PYTEST_SERIAL) -m timing $(LOWEST_SLOW_TESTS)

# All 19,000 cells take about 75 minutes on two cores. CELLS="gevent redis terminated" selects some.
matrix: $(STAMP)
	MATRIX_CELLS="$(CELLS)" $(BIN)/python -m pytest -q -n $(AT_ONCE) --dist loadgroup \
		tests/kombu_transport/lifecycle/test_matrix.py

test-long: $(STAMP)
	$(BIN)/python $(PYTEST_SERIAL) -m long tests

sim: $(STAMP)
	$(BIN)/python -m tests.simulation run $(SEEDS) --level $(LEVEL) $(if $(HOURS),--hours $(HOURS))

walks: $(STAMP)
	$(BIN)/python -m pytest -q -m long tests/broker

# Each runs for CHAOS_S seconds.
chaos:
	$(if $(filter $(CHAOS_RUNS),$(CHOSEN)),,$(error NAME must be one of: $(CHAOS_RUNS)))
	$(MAKE) chaos-$(CHOSEN)

chaos-locks: $(STAMP)
	$(BIN)/python -m tests.chaos locks --seconds $(CHAOS_S) --clients $(or $(CHAOS_CLIENTS),50)

chaos-cache: $(STAMP)
	$(BIN)/python -m tests.chaos cache --seconds $(CHAOS_S) --clients $(or $(CHAOS_CLIENTS),20)

chaos-tasks: $(STAMP)
	$(BIN)/python -m tests.chaos tasks --seconds $(CHAOS_S)

chaos-combined: $(STAMP)
	$(BIN)/python -m tests.chaos combined --seconds $(CHAOS_S)

# HISTORIES=FOLDER saves the cache's operation histories for external checkers.
evidence: $(STAMP)
	$(BIN)/python -m tests.chaos.evidence $(if $(HOURS),--hours $(HOURS)) $(if $(MINUTES),--minutes $(MINUTES)) \
		--jobs $(JOBS) $(if $(SEED),--seed $(SEED)) $(if $(HISTORIES),--histories "$(HISTORIES)")

mutants: $(STAMP)
	$(BIN)/python -m tests.mutants $(MUTANTS) --jobs $(JOBS) $(if $(SLICE),--slice)

# These run in a separate environment; see docs/internals/testing.md.
peer-suites: $(STAMP)
	$(BIN)/python -m tests.third_party.libraries kombu celery django --work $(VENV)/peer-suites

peer-slice: $(STAMP)
	$(BIN)/python -m tests.third_party.libraries kombu celery django --slice --work $(VENV)/peer-suites

# APPLICATIONS=pretalx runs one of them.
application-suites: $(STAMP)
	$(BIN)/python -m tests.third_party.applications $(or $(APPLICATIONS),pretalx airflow) \
		--work $(VENV)/application-suites

bench: $(STAMP)
	$(if $(filter-out $(BENCHMARKS),$(CHOSEN)),$(error NAME must be one of: $(BENCHMARKS)))
	$(if $(CHOSEN),$(MAKE) bench-$(CHOSEN),$(BIN)/python -m tests.bench)

# Redis needs redis-server and the package redis, RabbitMQ rabbitmq-server. BESIDE=NAME=URL adds a
# running broker. ONLY=PART,... and SKIP=PART,... choose among steady, comparison, curves, slow-disk,
# crowd and memory, which takes an hour.
bench-report: $(STAMP)
	$(BIN)/python -m tests.bench.comparison $(if $(BESIDE),--beside "$(BESIDE)") \
		$(if $(ONLY),--only "$(ONLY)") $(if $(SKIP),--skip "$(SKIP)")

bench-memory: $(STAMP)
	$(BIN)/python -m tests.bench.memory

bench-failover: $(STAMP)
	$(BIN)/python -m tests.bench --only failover,rolling --rounds 0 --shards 9 --kills $(KILLS)

bench-depth: $(STAMP)
	$(BIN)/python -m tests.bench.depth

bench-schedule: $(STAMP)
	$(BIN)/python -m tests.bench.schedule

bench-stored-schedules: $(STAMP)
	$(BIN)/python -m tests.bench.stored_schedules

bench-outbox: $(STAMP)
	$(BIN)/python -m tests.bench.outbox

bench-paused-tasks: $(STAMP)
	$(BIN)/python -m tests.bench.paused_tasks

bench-results: $(STAMP)
	$(BIN)/python -m tests.bench.results

bench-overload: $(STAMP)
	for part in stalls large flood results; do $(BIN)/python -m tests.bench.overload $$part || exit; done
	$(BIN)/python -m tests.bench.overload stalls --window 1000
	$(BIN)/python -m tests.bench.full_disks
	$(BIN)/python -m tests.bench.memory_limit

bench-locks: $(STAMP)
	$(BIN)/python -m tests.bench.locks

bench-cache: $(STAMP)
	$(BIN)/python -m tests.bench.cache

bench-task-list: $(STAMP)
	$(BIN)/python -m tests.bench.task_list

bench-history: $(STAMP)
	$(BIN)/python -m tests.bench.history

bench-slow-disk: $(STAMP)
	$(BIN)/python -m tests.bench.slow_disk

bench-capacity: $(STAMP)
	$(BIN)/python -m tests.bench.capacity $(CAPACITY)

bench-crowd: $(STAMP)
	$(BIN)/python -m tests.bench.crowd $(CROWD)

bench-churn: $(STAMP)
	$(BIN)/python -m tests.bench.churn $(CHURN)

bench-fleet: $(STAMP)
	$(BIN)/python -m tests.bench.fleet $(FLEET)

bench-deep-queue: $(STAMP)
	$(BIN)/python -m tests.bench.depth --nodes 1 --messages 10000000 --bytes 16 --no-drain

bench-store: $(STAMP)
	$(BIN)/python -m tests.bench.store
	$(BIN)/python -m tests.bench.store --writers 3

bench-catch-up: $(STAMP)
	$(BIN)/python -m tests.bench.catch_up --messages 1000000

bench-backup: $(STAMP)
	$(BIN)/python -m tests.bench.backup

# Needs only Python, but uses the development environment if it exists.
test-containers:
	PATH="$(abspath $(BIN)):$$PATH" bash deploy/test_containers.sh

# Needs Chromium (Debian package `chromium`). If it is not on the path, set CHROMIUM.
# PICTURES=FOLDER saves screenshots, including the page.png of the README.
test-page: $(STAMP)
	PICTURES="$(abspath $(PICTURES))" $(BIN)/python -m pytest -q -m browser tests/browser

# The libraries are checked in. Use this target to change their versions, and update SHA256SUMS.
vendor:
	@set -e; packed="$$(mktemp -d)"; trap 'rm -rf "$$packed"' EXIT; \
	(cd "$$packed" && tar -xzf "$$(npm pack --silent htm@3.1.1)"); \
	cp "$$packed/package/preact/standalone.module.js" $(VENDOR)/preact.js; \
	cd $(VENDOR) && sha256sum --check SHA256SUMS

format: $(STAMP)
	$(BIN)/ruff format $(CODE)
	$(BIN)/ruff check --fix $(CODE)

clean:
	rm -rf build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find $(CODE) -name __pycache__ -type d -prune -exec rm -rf {} +
