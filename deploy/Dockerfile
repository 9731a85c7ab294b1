# The RaftMQ node image. It includes the client, so it can also run Celery workers.
#
#     docker build -f deploy/Dockerfile -t raftmq .
#
# `make image` builds a multi-architecture image for amd64 and arm64.
#
# A node listens on all interfaces of its container, so it does not start without TLS and the secrets
# (docs/operations/kubernetes.md). For a trial, set RAFTMQ_ALLOW_ANONYMOUS=1 and publish its ports on
# localhost only (`-p 127.0.0.1:7650:7650`).
#
# Any image with Python 3.15 and the venv module can serve as the base:
#     --build-arg BASE_IMAGE=...
# For an offline build, first put the wheels of raftmq and all its dependencies, built for the base
# image's Python, into deploy/wheels/.
#
# This file avoids syntax directives and mounts so that it builds on Docker 17.05 and later.
ARG BASE_IMAGE=docker.io/library/python:3.15-slim

FROM ${BASE_IMAGE} AS wheels
WORKDIR /src
COPY . .
RUN set -eu; \
    python3 -m venv /opt/raftmq; \
    if ! ls deploy/wheels/raftmq-*.whl >/dev/null 2>&1; then \
        /opt/raftmq/bin/pip wheel --no-cache-dir --wheel-dir deploy/wheels '.[server]'; \
    fi; \
    /opt/raftmq/bin/pip install --no-cache-dir --no-index --find-links deploy/wheels 'raftmq[server]'; \
    /opt/raftmq/bin/pip uninstall --yes --quiet pip setuptools; \
    /opt/raftmq/bin/python -m compileall -q /opt/raftmq/lib; \
    mkdir -p /opt/raftmq/srv; \
    cp -r examples /opt/raftmq/srv/examples


FROM ${BASE_IMAGE} AS runtime
LABEL org.opencontainers.image.title="RaftMQ" \
      org.opencontainers.image.description="A replicated message broker for Celery" \
      org.opencontainers.image.licenses="MIT"

# The UID must never change, because it owns the files on existing volumes. Kubernetes'
# `runAsNonRoot` also requires a numeric user.
RUN set -eu; \
    echo 'raftmq:x:10001:10001:RaftMQ:/var/lib/raftmq:/usr/sbin/nologin' >> /etc/passwd; \
    echo 'raftmq:x:10001:' >> /etc/group; \
    mkdir -p /var/lib/raftmq; \
    chown 10001:10001 /var/lib/raftmq; \
    chmod 0750 /var/lib/raftmq

# Both stages share a base image, so the virtual environment's symlinks remain valid.
COPY --from=wheels /opt/raftmq /opt/raftmq

ENV PATH=/opt/raftmq/bin:/usr/local/bin:/usr/bin:/bin \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    RAFTMQ_HOST=0.0.0.0 \
    RAFTMQ_PORT=7650 \
    RAFTMQ_PEER_HOST=0.0.0.0 \
    RAFTMQ_PEER_PORT=7651 \
    RAFTMQ_HTTP_HOST=0.0.0.0 \
    RAFTMQ_HTTP_PORT=7652 \
    RAFTMQ_DATA_DIR=/var/lib/raftmq

USER 10001:10001
WORKDIR /opt/raftmq/srv
VOLUME /var/lib/raftmq
EXPOSE 7650 7651 7652

# Check liveness, not readiness: a node that is waiting for a quorum must not be restarted.
HEALTHCHECK --interval=5s --timeout=3s --start-period=20s --retries=5 \
    CMD ["python", "-c", "import os, urllib.request as r; r.build_opener(r.ProxyHandler({})).open('http://127.0.0.1:' + os.environ['RAFTMQ_HTTP_PORT'] + '/health', timeout=2)"]

# Exec form, so that the node runs as PID 1 and receives SIGTERM directly.
ENTRYPOINT ["raftmq"]
CMD ["node"]
