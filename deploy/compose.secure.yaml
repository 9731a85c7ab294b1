# Three nodes that accept remote connections, secured with TLS, users and a cluster secret.
#
#     export PUBLIC_HOST=mq.example.com      # the name that clients use for this machine
#     raftmq init $PUBLIC_HOST --file ~/raftmq.cluster
#     sudo "$(command -v raftmq)" secrets compose ~/raftmq.cluster deploy/secrets
#     docker compose -f deploy/compose.secure.yaml up --build --detach
#
# `secrets compose` prints the application's URL. The password of the user admin is in
# deploy/secrets/n1/admin.password. Directories from certificates.sh work too, if user 10001 owns them.
#
# To use an image from a registry, `docker pull` it, set RAFTMQ_IMAGE to its name and omit `--build`.
#
# Requires Docker Compose 1.29 or newer. Three containers on one machine survive a process crash but
# not a machine failure. See docs/operations/cluster.md for a three-machine setup.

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
  # The node reads further settings from the file .env among its secrets, if there is one.
  working_dir: /etc/raftmq

x-node-environment: &node-environment
  RAFTMQ_CLUSTER_NAME: ${RAFTMQ_CLUSTER_NAME:-raftmq}
  RAFTMQ_CLUSTER_NODES: n1:n1:7651,n2:n2:7651,n3:n3:7651
  RAFTMQ_SHARDS: ${RAFTMQ_SHARDS:-8}
  RAFTMQ_ADVERTISE_HOST: ${PUBLIC_HOST:?set it to the host name that clients use for this machine}
  # With an image before 0.6.0, remote clients would otherwise need no login while security is off.
  RAFTMQ_REQUIRE_SECURITY: "1"
  RAFTMQ_TLS_CERT: /etc/raftmq/tls.crt
  RAFTMQ_TLS_KEY: /etc/raftmq/tls.key
  RAFTMQ_TLS_CA: /etc/raftmq/ca.crt
  RAFTMQ_CLUSTER_SECRET_FILE: /etc/raftmq/cluster.secret
  RAFTMQ_ADMIN_PASSWORD_FILE: /etc/raftmq/admin.password

# Each node listens on the port that it advertises to clients. Directories are mounted instead of
# individual files, so that a node notices when a file is replaced.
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
      RAFTMQ_PORT: "7650"
    volumes: ["n1:/var/lib/raftmq", "./secrets/n1:/etc/raftmq:ro"]
    ports: ["7650:7650", "7652:7652"]

  n2:
    <<: *node
    hostname: n2
    environment:
      <<: *node-environment
      RAFTMQ_NODE_ID: n2
      RAFTMQ_PORT: "7660"
    volumes: ["n2:/var/lib/raftmq", "./secrets/n2:/etc/raftmq:ro"]
    ports: ["7660:7660", "7662:7652"]

  n3:
    <<: *node
    hostname: n3
    environment:
      <<: *node-environment
      RAFTMQ_NODE_ID: n3
      RAFTMQ_PORT: "7670"
    volumes: ["n3:/var/lib/raftmq", "./secrets/n3:/etc/raftmq:ro"]
    ports: ["7670:7670", "7672:7652"]

volumes:
  n1:
  n2:
  n3:
