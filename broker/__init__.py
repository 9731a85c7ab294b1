"""The RaftMQ node, its Python client and its tools. Celery's side is in `kombu_transport`.

    cli, http, dashboard   the interfaces for operators, built on the shared `actions`
    server                 the node process, with its sockets, disk and event loop
    services               queues, task history, results, locks and the cache
    core                   what all services share: sessions, the cluster and its shards
    client                 the Python client
    health                 the health checks
    wire, protocol         the formats of frames and log entries

docs/internals/architecture.md has all the layers, and follows one task through them.
"""

from broker.old_paths import install_old_paths

install_old_paths()
