"""The guard `kombu_transport.require_broker`, without loading Kombu unless there is a collision."""

try:
    import broker.old_paths  # noqa: F401  an application's own `broker` lacks this module
except ImportError:
    import kombu_transport.require_broker  # noqa: F401

    raise
