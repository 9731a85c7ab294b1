"""The entry points that cannot be in RaftMQ's other packages.

They cannot be in `broker`, because an application may have its own module of that name, and they
should not be in `kombu_transport`, because importing it loads Kombu and `ssl`.
"""
