# Three nodes and a Celery worker on one machine, each in its own container.
#
#     cp deploy/.env.example deploy/.env      # optional
#     docker compose -f deploy/compose.yaml up --build --detach
#     docker compose -f deploy/compose.yaml exec worker python -m examples.tally send 1000
#
# To use an image from a registry, `docker pull` it, set RAFTMQ_IMAGE to its name and omit `--build`.
#
# Docker Compose before 2.24, such as Debian 12's docker-compose, needs an older `env_file` syntax.
# Generate a compatible copy of this file and use that instead:
#
#     touch deploy/.env
#     sed '/^  env_file:/,/required:/c\  env_file: [.env]' deploy/compose.yaml >deploy/compose.old.yaml
#     docker-compose -f deploy/compose.old.yaml up --build --detach
#
# Three containers on one machine survive a process crash but not a machine failure. See
# docs/operations/cluster.md for a three-machine setup.

x-node: &node
  image: ${RAFTMQ_IMAGE:-raftmq:latest}
  # Docker would look up the default name on Docker Hub, where it is not this project's image.
  pull_policy: never
  restart: unless-stopped
  # A node needs a second or two to finish its current work and close its sockets and store.
  stop_grace_period: 20s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # This file may contain any node setting. The node reports misspelled names.
  env_file:
    - path: .env
      required: false

x-node-environment: &node-environment
  RAFTMQ_CLUSTER_NAME: ${RAFTMQ_CLUSTER_NAME:-raftmq}
  RAFTMQ_CLUSTER_NODES: n1:n1:7651,n2:n2:7651,n3:n3:7651
  RAFTMQ_SHARDS: ${RAFTMQ_SHARDS:-8}
  # No logins, because the ports are published on loopback. For remote clients, use compose.secure.yaml.
  RAFTMQ_ALLOW_ANONYMOUS: ${RAFTMQ_ALLOW_ANONYMOUS:-1}

services:
  n1:
    <<: *node
    # The other services use the image that this one builds.
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      args:
        BASE_IMAGE: ${BASE_IMAGE:-python:3.15-slim}
    hostname: n1
    environment:
      <<: *node-environment
      RAFTMQ_NODE_ID: n1
    volumes: ["n1:/var/lib/raftmq"]
    ports:
      - "${BIND_ADDRESS:-127.0.0.1}:${N1_PORT:-7650}:7650"
      - "${BIND_ADDRESS:-127.0.0.1}:${N1_HTTP_PORT:-7652}:7652"

  n2:
    <<: *node
    hostname: n2
    environment:
      <<: *node-environment
      RAFTMQ_NODE_ID: n2
    volumes: ["n2:/var/lib/raftmq"]
    ports:
      - "${BIND_ADDRESS:-127.0.0.1}:${N2_PORT:-7660}:7650"
      - "${BIND_ADDRESS:-127.0.0.1}:${N2_HTTP_PORT:-7662}:7652"

  n3:
    <<: *node
    hostname: n3
    environment:
      <<: *node-environment
      RAFTMQ_NODE_ID: n3
    volumes: ["n3:/var/lib/raftmq"]
    ports:
      - "${BIND_ADDRESS:-127.0.0.1}:${N3_PORT:-7670}:7650"
      - "${BIND_ADDRESS:-127.0.0.1}:${N3_HTTP_PORT:-7672}:7652"

  worker:
    image: ${RAFTMQ_IMAGE:-raftmq:latest}
    pull_policy: never
    entrypoint: ["celery"]
    command:
      - --app=${CELERY_APP:-examples.tally}
      - worker
      - --loglevel=info
      - --concurrency=${CELERY_CONCURRENCY:-2}
    environment:
      RAFTMQ_URL: raftmq://n1,n2,n3//
      TALLY_FILE: /var/lib/raftmq/tally
    # The image's health check probes a node, so it does not apply to a worker.
    healthcheck:
      disable: true
    depends_on:
      n1: {condition: service_healthy}
      n2: {condition: service_healthy}
      n3: {condition: service_healthy}
    restart: unless-stopped
    # Allow time for Celery's warm shutdown, which waits for running tasks.
    stop_grace_period: 60s
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

volumes:
  n1:
  n2:
  n3:
