# The image of a node; the same image runs Celery workers, for the client is in it too.
#
#     docker build -f deploy/Dockerfile -t raftmq .
#
# `make image` builds it for amd64 and arm64 under one name.
#
# A node listens on all addresses of its container. Publish its ports to this machine alone, as in
# `-p 127.0.0.1:7650:7650`, or set RAFTMQ_REQUIRE_SECURITY=1: it then starts with TLS, a secret and
# users alone (docs/security.md). Without these it says in its log that everybody can use it.
#
# Any image with Python 3.10 or newer and its venv module can be the base:
#     --build-arg BASE_IMAGE=...
# Without a network: put the wheels of raftmq and of all it needs, made for the Python of the
# base image, into deploy/wheels/ before the build; nothing is fetched then.
#
# No syntax line, no mounts: the builder of any engine since 17.05 takes this file.
ARG BASE_IMAGE=docker.io/library/python:3.11-slim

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

# A number that never changes: the files on a volume belong to it. The number is also what
# `runAsNonRoot` of an orchestrator needs to see, instead of a name.
RUN set -eu; \
    echo 'raftmq:x:10001:10001:RaftMQ:/var/lib/raftmq:/usr/sbin/nologin' >> /etc/passwd; \
    echo 'raftmq:x:10001:' >> /etc/group; \
    mkdir -p /var/lib/raftmq; \
    chown 10001:10001 /var/lib/raftmq; \
    chmod 0750 /var/lib/raftmq

# The first stage has the same base, so the interpreter its links point to is here as well.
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

# Liveness, not readiness: a node that waits for its quorum must not be restarted for it.
HEALTHCHECK --interval=5s --timeout=3s --start-period=20s --retries=5 \
    CMD ["python", "-c", "import os, urllib.request as r; r.build_opener(r.ProxyHandler({})).open('http://127.0.0.1:' + os.environ['RAFTMQ_HTTP_PORT'] + '/health', timeout=2)"]

# Exec form: the node is process 1 and gets SIGTERM itself.
ENTRYPOINT ["raftmq"]
CMD ["node"]
