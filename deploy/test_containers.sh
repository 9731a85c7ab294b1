#!/usr/bin/env bash
# End-to-end test in real containers. It first runs three nodes and a Celery worker from
# deploy/compose.yaml with Prometheus from deploy/monitoring/compose.yaml, and then three nodes with
# TLS and users from deploy/compose.secure.yaml.
#
#   find or start an engine --> base image --> `up --build` --> built once, nothing pulled?
#        --> send tasks, kill the queue's leader midway --> did each task run once?
#        --> restart it --> caught up? --> scraped by Prometheus? --> clean shutdown
#        --> under load: held upgrade from the previous release, rollback, upgrade, finalize
#        --> with TLS: tasks run once with the printed URL --> others are rejected --> clean up
#
# Requires Python 3, Docker and Compose on Debian or Ubuntu, and the full git history. A step that
# cannot run is an error. Missing system packages are installed only with INSTALL=yes or after an
# interactive confirmation.
#
# No images are pulled: Prometheus comes from apt, and the base image is built from Debian packages
# unless BASE_IMAGE names a local one. Both are cached in RAFTMQ_CONTAINERS_DIR (default
# /var/tmp/raftmq-containers). If no engine is running, the script starts one in its own network
# namespace and stops it at the end. Users other than root need a running engine and BASE_IMAGE.
set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
KEPT=${RAFTMQ_CONTAINERS_DIR:-/var/tmp/raftmq-containers}
TASKS=${TASKS:-3000}
PAUSE_MS=2
PROJECT=raftmq-test-$$
IMAGE=raftmq:test-$$
OWN_BASE=raftmq-test-base:bookworm
LIMIT_S=90 # timeout for each wait

say() { printf '\n== %s (after %d s)\n' "$*" "$SECONDS"; }
fail() { printf 'FAILED: %s\n' "$*" >&2; exit 1; }

WORK=$(mktemp -d "${TMPDIR:-/tmp}/raftmq-containers.XXXXXX")
engine_pid=
composed=
good=
secrets=
images=()

# --- Cleanup on any exit -------------------------------------------------------------------------

finish() {
  local code=$?
  trap - EXIT
  set +e
  if [ -n "$composed" ]; then
    if [ -z "$good" ]; then
      compose ps -a
      compose logs --no-color --tail=60
    fi
    remove_containers
  fi
  [ -n "$secrets" ] && as_root chown -R "$(id -u)" .
  [ "${#images[@]}" = 0 ] || docker rmi --force "${images[@]}" >/dev/null 2>&1
  [ -n "$engine_pid" ] && stop_engine
  rm -rf "$WORK"
  exit "$code"
}
trap finish EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# wait_for DESCRIPTION COMMAND...: retry the command until it succeeds, for up to LIMIT_S seconds.
wait_for() {
  local what=$1 end=$((SECONDS + LIMIT_S))
  shift
  until "$@"; do
    [ "$SECONDS" -lt "$end" ] || fail "timed out after $LIMIT_S s waiting for: $what"
    sleep 0.3
  done
}

# --- Container engine ----------------------------------------------------------------------------

install() { # install PACKAGE...: install missing packages with apt-get
  command -v apt-get >/dev/null || return 1
  [ "$(id -u)" = 0 ] || return 1
  local answer=${INSTALL:-}
  if [ -z "$answer" ] && [ -t 0 ]; then
    read -r -p "Install $* on this machine with apt-get? [y/N] " answer
  fi
  case $answer in y | Y | yes) ;; *) return 1 ;; esac
  local log="$WORK/apt.log"
  # Keep packages from starting their services, which would launch a second engine.
  printf '#!/bin/sh\nexit 101\n' >"$WORK/policy"
  local policy=/usr/sbin/policy-rc.d mine=
  if [ ! -e "$policy" ]; then cp "$WORK/policy" "$policy"; chmod 755 "$policy"; mine=1; fi
  local done=0
  { DEBIAN_FRONTEND=noninteractive apt-get update &&
    DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends "$@"; } >"$log" 2>&1 || done=1
  [ -z "$mine" ] || rm -f "$policy"
  [ "$done" = 0 ] || tail -n 5 "$log"
  return "$done"
}

# try_engine OPTION...: start the engine with these options. It gets its own socket, files and network
# namespace, so that it does not modify the host's firewall rules.
try_engine() {
  local run="$WORK/engine"
  mkdir -p "$run" "$KEPT/engine"
  # shellcheck disable=SC2016  # the inner shell expands it
  unshare --net sh -c 'ip link set lo up && exec "$@"' sh dockerd --data-root "$KEPT/engine" --exec-root "$run/exec" --pidfile "$run/pid" \
    --host "unix://$run/docker.sock" "$@" >"$run/log" 2>&1 &
  engine_pid=$!
  export DOCKER_HOST=unix://$run/docker.sock
  local end=$((SECONDS + 40))
  while kill -0 "$engine_pid" 2>/dev/null && [ "$SECONDS" -lt "$end" ]; do
    docker info >/dev/null 2>&1 && return 0
    sleep 0.3
  done
  cp "$run/log" "$WORK/engine.log"
  stop_engine
  return 1
}

# near_engine COMMAND...: run a command in the network namespace that has the published ports.
near_engine() {
  if [ -n "$engine_pid" ]; then
    nsenter --net --target "$engine_pid" "$@"
  else
    "$@"
  fi
}

stop_engine() {
  kill "$engine_pid" 2>/dev/null
  for _ in $(seq 100); do
    kill -0 "$engine_pid" 2>/dev/null || break
    sleep 0.1
  done
  kill -9 "$engine_pid" 2>/dev/null
  wait "$engine_pid" 2>/dev/null
  engine_pid=
  unset DOCKER_HOST
  # Unmount anything that the engine left behind if it had to be killed.
  awk -v kept="$KEPT/engine" -v work="$WORK/" \
    'index($2, kept) == 1 || index($2, work) == 1 {print $2}' /proc/mounts | sort -r |
    while read -r mounted; do umount --lazy "$mounted" 2>/dev/null; done
}

# Check that the engine can actually run a container to completion.
engine_runs_containers() {
  docker image inspect "$BASE_IMAGE" >/dev/null 2>&1 || make_base_image || return 1
  docker run --rm --network none "$BASE_IMAGE" python3 -c 'print("runs")' >"$WORK/try.log" 2>&1
}

find_engine() {
  if docker info >/dev/null 2>&1; then
    say "a container engine is already running"
    engine_runs_containers || fail "the engine is running but cannot start a container: $(tail -n 1 "$WORK/try.log")"
    return
  fi
  [ "$(id -u)" = 0 ] || fail "no container engine is running, and only root can start one."
  if ! command -v dockerd >/dev/null; then
    install docker.io iptables iproute2 || fail "no container engine is installed; INSTALL=yes installs docker.io."
  fi
  say "starting a container engine"
  local options
  while read -r options; do
    # shellcheck disable=SC2086  # the words are options
    if try_engine $options; then
      if engine_runs_containers; then
        docker info --format 'engine {{.ServerVersion}}, {{.Driver}}, cgroups v{{.CgroupVersion}}'
        return
      fi
      stop_engine
    fi
    echo "failed with: ${options:-default options}"
  done <<'OPTIONS'

--storage-driver=vfs
--storage-driver=vfs --exec-opt native.cgroupdriver=cgroupfs --iptables=false --ip6tables=false
OPTIONS
  fail "no container engine can run here: $(tail -n 1 "$WORK/engine.log" 2>/dev/null || tail -n 1 "$WORK/try.log" 2>/dev/null || true)"
}

find_compose() {
  if docker compose version >/dev/null 2>&1; then
    COMPOSE="docker compose"
  else
    command -v docker-compose >/dev/null || install docker-compose || install docker-compose-plugin ||
      fail "Docker Compose is not installed; INSTALL=yes installs it."
    COMPOSE=docker-compose
    docker compose version >/dev/null 2>&1 && COMPOSE="docker compose"
  fi
  echo "compose: $($COMPOSE version 2>/dev/null | head -n 1)"
}

compose() {
  # shellcheck disable=SC2086  # two words in one of the cases
  RAFTMQ_IMAGE=$compose_image BASE_IMAGE=$IMAGE-base $COMPOSE --project-name "$PROJECT" \
    --project-directory "$compose_folder" --env-file "$WORK/env" "${compose_files[@]/#/--file=}" "$@"
}
compose_image=$IMAGE
compose_folder=$ROOT/deploy
compose_files=("$ROOT/deploy/compose.yaml")

# up BUILDS ARGUMENT...: run `compose up`, and check that it pulls nothing and builds BUILDS times.
up() {
  local expected=$1 builds
  shift
  composed=1
  compose up "$@" >"$WORK/up.log" 2>&1 || { tail -n 40 "$WORK/up.log"; fail "compose up"; }
  ! grep -w Pulling "$WORK/up.log" || fail "Compose tried to pull an image"
  # The first pattern is the classic builder's. The second is BuildKit's, which may repeat a step's line.
  builds=$(awk '/Successfully tagged / || (/ naming to / && !seen[$1]++) {n++} END {print n + 0}' "$WORK/up.log")
  [ "$builds" = "$expected" ] || { cat "$WORK/up.log"; fail "Compose ran $builds builds instead of $expected"; }
  echo "up $*: $builds built, none pulled"
}

remove_containers() {
  [ -z "${program:-}" ] || docker rm --force "$program" >/dev/null 2>&1
  compose down --volumes --timeout 5 >"$WORK/down.log" 2>&1 || cat "$WORK/down.log"
  composed=
}

# --- Images --------------------------------------------------------------------------------------

make_base_image() {
  [ "$BASE_IMAGE" = "$OWN_BASE" ] || fail "the engine has no image $BASE_IMAGE; pull it first."
  local tar="$KEPT/base-python-3.15.tar"
  if [ ! -s "$tar" ]; then
    [ "$(id -u)" = 0 ] || fail "only root can build the base image; pull python:3.15-slim and set BASE_IMAGE to it."
    say "building a base image from Debian packages"
    command -v debootstrap >/dev/null || install debootstrap || fail "debootstrap is missing; INSTALL=yes installs it."
    local tree="$WORK/base"
    debootstrap --variant=minbase --include=tzdata bookworm "$tree" \
      </dev/null >"$WORK/debootstrap.log" 2>&1 || { tail -n 5 "$WORK/debootstrap.log"; fail "debootstrap"; }
    # Debian's Python is too old, so this machine's must be relocatable, as uv's is.
    local prefix
    prefix=$(python3 -c 'import os, sys; print(os.path.realpath(sys.base_prefix))')
    cp --archive "$prefix/." "$tree/usr/local"
    mkdir -p "$tree${prefix%/*}"
    [ -e "$tree$prefix" ] || ln -s /usr/local "$tree$prefix" # where it seeks time zones
    tar --create --file "$tar.part" --directory "$tree" --one-file-system \
      --exclude='./var/cache/apt/*' --exclude='./var/lib/apt/lists/*' --exclude='./usr/share/doc/*' .
    mv "$tar.part" "$tar"
    rm -rf --one-file-system "$tree"
  fi
  docker import "$tar" "$BASE_IMAGE" >/dev/null
}

build_image() { # build_image NAME FOLDER OPTION...
  images+=("$1")
  docker build --network none --tag "$1" "${@:3}" "$2" >"$WORK/build.log" 2>&1 ||
    { tail -n 30 "$WORK/build.log"; fail "could not build $1"; }
}

# Add the dependencies' wheels to the base image, so that deploy/Dockerfile can build RaftMQ from the
# checkout as it does for a user, but without network access.
make_offline_base_image() {
  local folder="$WORK/offline"
  local python=python3 version
  if ! "$python" -m pip --version >/dev/null 2>&1; then
    "$python" -m venv "$WORK/python" || fail "Python has neither pip nor venv."
    python="$WORK/python/bin/python"
  fi
  version=$(docker run --rm --network none "$BASE_IMAGE" python3 -c 'import sys; print("%d.%d" % sys.version_info[:2])')
  local machine platform=()
  machine=$(uname -m)
  for tag in manylinux2014 manylinux_2_17 manylinux_2_24 manylinux_2_26 manylinux_2_28 manylinux_2_34; do
    platform+=(--platform "${tag}_$machine")
  done
  "$python" -m pip download --quiet --disable-pip-version-check --only-binary=:all: \
    --python-version "$version" "${platform[@]}" --dest "$folder/wheels" \
    "${ROOT}[server]" setuptools \
    >"$WORK/pip.log" 2>&1 || { tail -n 5 "$WORK/pip.log"; fail "could not download the dependencies"; }
  cat >"$folder/Dockerfile" <<DOCKERFILE
FROM $BASE_IMAGE
COPY wheels /wheels
ENV PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels
DOCKERFILE
  build_image "$IMAGE-base" "$folder"
}

find_prometheus() {
  mkdir -p "$KEPT/packages"
  compgen -G "$KEPT/packages/prometheus_*.deb" >/dev/null ||
    (cd "$KEPT/packages" && apt-get download prometheus) >"$WORK/apt.log" 2>&1 ||
    fail "could not download Prometheus: $(tail -n 1 "$WORK/apt.log")"
}

# Build an image of the packaged Prometheus that mimics the one in deploy/monitoring/compose.yaml.
make_prometheus_image() {
  local folder="$WORK/prometheus"
  mkdir -p "$folder"
  dpkg-deb --extract "$KEPT"/packages/prometheus_*.deb "$folder/files"
  cat >"$folder/Dockerfile" <<DOCKERFILE
FROM $BASE_IMAGE
COPY files/usr/bin/prometheus /usr/bin/prometheus
ENTRYPOINT ["prometheus", "--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]
DOCKERFILE
  build_image "$IMAGE-prometheus" "$folder"
}

# --- Cluster queries -----------------------------------------------------------------------------

container() { compose ps -a -q "$1"; }
status() { curl_status "${HTTP[$1]}"; }
curl_status() {
  near_engine python3 -c 'import sys, urllib.request as r; sys.stdout.write(r.urlopen(sys.argv[1], timeout=2).read().decode())' \
    "http://127.0.0.1:$1/status" 2>/dev/null
}
is_ready() {
  near_engine python3 -c 'import sys, urllib.request as r; r.urlopen(sys.argv[1], timeout=2)' \
    "http://127.0.0.1:${HTTP[$1]}/ready" 2>/dev/null
}
is_healthy() { [ "$(docker inspect --format '{{.State.Health.Status}}' "$(container "$1")")" = healthy ]; }

# Print the leader of the worker queue's shard, according to the given nodes.
leader_of_queue() {
  local node
  for node in "$@"; do
    status "$node" | python3 -c '
import json, sys
seen = json.load(sys.stdin)
shard = next((q["shard"] for q in seen["queues"] if q["name"] == "celery"), None)
print(next((s["leader"] for s in seen["shards"] if s["shard"] == shard), ""))' 2>/dev/null || true
  done | grep --max-count=1 . || true
}
leader_known() { leader=$(leader_of_queue n1 n2 n3); [ -n "$leader" ]; }

# Check that all nodes have applied the same entries in every shard.
level() {
  for node in n1 n2 n3; do status "$node" >"$WORK/status.$node" || return 1; done
  python3 - "$WORK"/status.n? <<'PYTHON'
import json, sys
views = [{s["shard"]: s["applied"] for s in json.load(open(path))["shards"]} for path in sys.argv[1:]]
sys.exit(0 if all(view == views[0] for view in views) else 1)
PYTHON
}

# prometheus_says PATH EXPRESSION: check a Python expression against `data` in the API response.
prometheus_says() {
  near_engine python3 - "http://127.0.0.1:$PROMETHEUS_PORT/api/v1/$1" "$2" 2>"$WORK/prometheus.log" <<'PYTHON'
import json, sys, urllib.request
data = json.load(urllib.request.urlopen(sys.argv[1], timeout=5))["data"]
sys.exit(not eval(sys.argv[2]))
PYTHON
}

worker_runs() { [ "$(docker inspect --format '{{.State.Status}}' "$worker")" = running ]; }
runs() { docker exec "$worker" sh -c 'cat /var/lib/raftmq/tally 2>/dev/null | wc -l' 2>/dev/null || echo 0; }
at_least() { # at_least COUNT: check for at least COUNT runs, failing early if the producer died
  if ! kill -0 "$sender" 2>/dev/null && ! wait "$sender"; then
    tail -n 20 "$WORK/send.log"
    fail "the producer exited with an error"
  fi
  [ "$(runs)" -ge "$1" ]
}

# roll IMAGE FILE: replace one node at a time, as docs/operations/upgrades.md describes.
roll() {
  local node
  compose_image=$1 compose_files=("$2")
  for node in n1 n2 n3; do
    compose exec -T "$node" raftmq cluster check-stop "$node" --wait 5m
    up 0 --detach --no-deps "$node"
    [ "$(docker inspect --format '{{.Config.Image}}' "$(container "$node")")" = "$1" ] || fail "$node does not run $1"
  done
  for node in n1 n2 n3; do wait_for "$node ready" is_ready "$node"; done
  wait_for "tasks run on $1" at_least $(($(runs) + 20))
}

# --- The test ------------------------------------------------------------------------------------

BASE_IMAGE=${BASE_IMAGE:-$OWN_BASE}
! compgen -G "$ROOT/deploy/wheels/raftmq-*.whl" ||
  fail "the image would contain this wheel instead of the checkout; remove it."
find_compose
find_prometheus
find_engine

say "preparing the base image and Prometheus"
make_offline_base_image
make_prometheus_image

read -r -a ports < <(python3 -c '
import random, socket
found = []
while len(found) < 7:
    with socket.socket() as s:
        port = random.randrange(15000, 30000)
        try:
            s.bind(("127.0.0.1", port))
        except OSError:
            continue
        if port not in found:
            found.append(port)
print(*found)')
declare -A HTTP=([n1]=${ports[3]} [n2]=${ports[4]} [n3]=${ports[5]})
cat >"$WORK/env" <<ENV
RAFTMQ_CLUSTER_NAME=$PROJECT
RAFTMQ_SHARDS=4
BIND_ADDRESS=127.0.0.1
N1_PORT=${ports[0]}
N2_PORT=${ports[1]}
N3_PORT=${ports[2]}
N1_HTTP_PORT=${ports[3]}
N2_HTTP_PORT=${ports[4]}
N3_HTTP_PORT=${ports[5]}
PROMETHEUS_PORT=${ports[6]}
PUBLIC_HOST=localhost
ENV
PROMETHEUS_PORT=${ports[6]}

if ! compose config >/dev/null 2>&1; then # Compose before 2.24; see the note in compose.yaml
  sed "/^  env_file:/,/required:/c\\  env_file: [$WORK/env]" "${compose_files[0]}" >"$WORK/compose.yaml"
  compose_files=("$WORK/compose.yaml")
fi

say "three nodes and a worker"
images+=("$IMAGE")
up 1 --build --detach
[ "$(docker exec "$(container n1)" id -u)" = 10001 ] || fail "the image does not run as uid 10001"
for node in n1 n2 n3; do wait_for "$node healthy" is_healthy "$node"; done
for node in n1 n2 n3; do wait_for "$node ready" is_ready "$node"; done
worker=$(container worker)
wait_for "a running worker" worker_runs
echo "healthy and ready: n1 n2 n3"

say "sending $TASKS tasks, and killing the leader of their queue midway"
docker exec "$worker" python -m examples.tally send "$TASKS" --pause-ms "$PAUSE_MS" >"$WORK/send.log" 2>&1 &
sender=$!
wait_for "a third of the tasks run" at_least $((TASKS / 3))
wait_for "a leader of the queue's shard" leader_known
victim=$leader
docker kill "$(container "$victim")" >/dev/null
others=$(printf '%s\n' n1 n2 n3 | grep -v "^$victim$" | tr '\n' ' ')
at_kill=$(runs)
kill -0 "$sender" 2>/dev/null || fail "all tasks were sent before the leader was killed; increase TASKS"
echo "killed $victim after $at_kill runs"
wait_for "tasks resume without $victim" at_least $((at_kill + TASKS / 10))
# shellcheck disable=SC2086  # two words
echo "the queue's leader is now $(leader_of_queue $others)"

wait "$sender" || { cat "$WORK/send.log"; fail "the producer exited with an error"; }
tail -n 1 "$WORK/send.log"
docker exec "$worker" python -m examples.tally count "$TASKS" --timeout-s 60 || fail "not every task ran exactly once"

say "restarting $victim"
docker start "$(container "$victim")" >/dev/null
wait_for "$victim healthy" is_healthy "$victim"
wait_for "$victim ready" is_ready "$victim"
wait_for "$victim caught up" level
echo "$victim has caught up with the other nodes"

say "Prometheus"
sed "s|image: prom/.*|image: $IMAGE-prometheus|" "$ROOT/deploy/monitoring/compose.yaml" >"$WORK/monitoring.yaml"
compose_files+=("$WORK/monitoring.yaml")
# Without --build, n1 uses the image that the engine has, as it would after `docker pull`.
up 0 --detach --no-recreate n1 prometheus
wait_for "Prometheus sees three nodes" prometheus_says "query?query=raftmq_ready==1" 'len(data["result"]) == 3'
wait_for "all alerts are evaluated" prometheus_says rules \
  'data["groups"] and all(r["health"] == "ok" for g in data["groups"] for r in g["rules"])'
echo "Prometheus scrapes three ready nodes and evaluates all alerts"

say "clean shutdown"
compose stop --timeout 20 >"$WORK/stop.log" 2>&1 || { cat "$WORK/stop.log"; fail "compose stop"; }
for node in n1 n2 n3; do
  code=$(docker inspect --format '{{.State.ExitCode}}' "$(container "$node")")
  [ "$code" = 0 ] || fail "$node stopped with code $code"
done
echo "all nodes stopped with code 0"

remove_containers

say "rolling upgrade from the previous release, and rollback"
mkdir "$WORK/previous"
previous_release=$(tail -n 1 "$ROOT/tests/upgrade/releases.txt")
git -C "$ROOT" archive "$previous_release" | tar --extract --directory "$WORK/previous"
build_image "$IMAGE-previous" "$WORK/previous" --file "$WORK/previous/deploy/Dockerfile" --build-arg "BASE_IMAGE=$IMAGE-base"
plain=${compose_files[0]} held=$WORK/held.yaml
sed '/^x-node-environment:/a\  RAFTMQ_HOLD_UPGRADES: "true"' "$plain" >"$held"
compose_image=$IMAGE-previous compose_files=("$plain")
up 0 --detach
worker=$(container worker)
docker exec "$worker" python -c '
import os, time
from examples.tally import mark
sent = 0
while not os.path.exists("/tmp/stop"):
    mark.delay(sent)
    sent += 1
    time.sleep(0.1)
print(sent)' >"$WORK/sent" 2>"$WORK/send.log" &
sender=$!
wait_for "the first tasks" at_least 20
roll "$IMAGE" "$held"
roll "$IMAGE-previous" "$plain"
roll "$IMAGE" "$held"
compose exec -T n1 raftmq cluster finalize --yes
docker exec "$worker" touch /tmp/stop
wait "$sender" || { cat "$WORK/send.log"; fail "the producer exited with an error"; }
docker exec "$worker" python -m examples.tally count "$(<"$WORK/sent")" || fail "not every task ran exactly once"

remove_containers

say "three nodes with TLS and users"
compose_folder=$WORK/secured
mkdir -p "$compose_folder/secrets"
# Publish the ports on localhost only.
sed -E -e 's/"([0-9]+:[0-9]+)"/"127.0.0.1:\1"/g' -e "s|context: |&$ROOT/deploy/|" \
  "$ROOT/deploy/compose.secure.yaml" >"$compose_folder/compose.yaml"
compose_files=("$compose_folder/compose.yaml")
as_root() { # as_root PROGRAM ARGUMENT...: run a program of the image in the directory of the secrets
  docker run --rm --network none --user 0 --volume "$secrets:/secrets" --workdir /secrets \
    --entrypoint "$1" "$IMAGE" "${@:2}"
}
secrets=$compose_folder/secrets
as_root raftmq init localhost >"$WORK/init.log" 2>&1 || { cat "$WORK/init.log"; fail "raftmq init"; }
url=$(as_root raftmq secrets compose raftmq.cluster .)
compose_image=$IMAGE-secure # Compose would not try to pull an image that exists
images+=("$compose_image")
up 1 --build --detach
for node in n1 n2 n3; do wait_for "$node healthy" is_healthy "$node"; done

has_app_user() {
  docker exec --env RAFTMQ_URL=raftmqs://localhost --env RAFTMQ_CA=/etc/raftmq/ca.crt --env RAFTMQ_USER=admin \
    --env RAFTMQ_PASSWORD_FILE=/etc/raftmq/admin.password "$(container n1)" raftmq user show app >/dev/null 2>&1
}
wait_for "the user app" has_app_user
program=$(RAFTMQ_URL=$url docker run --detach --network host --read-only --tmpfs /tmp --no-healthcheck \
  --env RAFTMQ_URL --entrypoint celery "$IMAGE" --app=examples.tally worker --concurrency=2)
docker exec "$program" python -m examples.tally send 300 >"$WORK/send.log" 2>&1 || { tail "$WORK/send.log"; fail "the user cannot send"; }
docker exec "$program" python -m examples.tally count 300 --timeout-s 60 || { docker logs --tail 30 "$program"; fail "not every task ran exactly once"; }

refused() { # refused URL TEXT: check that a client with this URL fails with an error containing TEXT
  ! docker exec --env "RAFTMQ_URL=$1" "$program" timeout 60 python -m examples.tally send 1 >"$WORK/refused.log" 2>&1 &&
    grep --quiet "$2" "$WORK/refused.log" || { tail -n 5 "$WORK/refused.log"; fail "$1 was not rejected"; }
}
refused "raftmq://localhost//" "requires TLS"
refused "raftmqs://${url#*@}" "requires a user"
refused "raftmqs://app:wrong@${url#*@}" "password is wrong"
echo "rejected clients: without TLS, without a user, with an incorrect password"

good=1
say "PASSED: $TASKS tasks each ran once across a leader failure, and the upgrade and the secured cluster work"
