"""The guard `kombu_transport.require_broker`, without loading Kombu unless there is a collision."""

try:
    import broker.wire  # noqa: F401  an application's own `broker` lacks this package
except ImportError:
    import kombu_transport.require_broker  # noqa: F401

    raise
